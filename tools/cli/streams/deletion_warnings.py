"""Finds the consumers that a deletion affects, and the state that outlives a deleted stream."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping

from corfu.admin.queue_client import queue_of_group
from corfu.client.log_client import LogClient
from corfu.cluster.holds import CONSUMER_KINDS
from corfu.errors import CorfuError
from corfu.text.commands import command_text
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.reports.group_listing import GroupListing, list_groups
from corfu.tools.cli.reports.trim_text import hold_notes
from corfu.tools.mirror.catalogs import CatalogReader
from corfu.tools.mirror.subscriptions import SubscriptionReader
from corfu.types import Offset


async def deletion_warnings(log: LogClient, name: str, start: Offset, *, hides: bool) -> list[str]:
    """Return the warnings for deleting a stream's records below `start`, or the whole stream.

    Raises:
        CommandError: `hides` is set, and a group or a queue reads the stream.
    """
    listing, warnings = await list_groups(log), []
    for group in (each for each in listing.native if name in each.streams):
        queue = await queue_of_group(log, group.name)
        reader, own = ("group", group.name) if queue is None else ("queue", queue)
        if hides and len(group.streams) > 1:
            raise CommandError(
                f"the {reader} {own} reads stream {name}: first restart its "
                f"{'members' if queue is None else 'workers'} with only its other streams",
                Status.USAGE,
            )
        if hides:
            raise CommandError(
                f"the {reader} {own} reads stream {name}: remove it first "
                f"({command_text(f'corfu {reader} drop', own)})",
                Status.USAGE,
            )
        if queue is None and group.cursor.offset < start:
            warnings.append(f"the group {own} is at {group.cursor}, and may miss records")
    kinds = CONSUMER_KINDS if hides else ()
    held = await hold_notes(log, start, log.directory.known[name], kinds)
    warnings += [f"only --force deletes held records: {each}" for each in held]
    warnings += _kafka_warnings(log, listing, name, hides=hides)
    try:
        warnings += [each async for each in _gateway_remains(log, name)] if hides else []
    except CorfuError as error:
        # A deletion is the remedy for a full archive, so unreadable tables must not prevent it.
        warnings.append(f"the effect on Pulsar and Kinesis is unknown: {error}")
    return warnings


def _kafka_warnings(
    log: LogClient, listing: GroupListing, name: str, *, hides: bool
) -> Iterator[str]:
    if listing.problem:
        yield listing.problem
    for group in listing.kafka:
        if any(lag for (topic, _), lag in group.lag.items() if topic == name):
            yield f"the Kafka group {escape_name(group.name)} is behind, and may miss records"
    if hides and (shape := log.directory.shapes.get(name)) is not None:
        if shape.compacted:
            yield f"{name} is a compacted Kafka topic, in which a program may keep its state"
        has_groups = any(topic == name for each in listing.kafka for topic, _ in each.offsets)
        yield _remains("Kafka", f"topic {name}", {"group offsets": has_groups})


async def _gateway_remains(log: LogClient, name: str) -> AsyncIterator[str]:
    catalogs = await CatalogReader(log, [name]).read(await log.tail())
    topic = catalogs.topics.get(name)
    if name in catalogs.topics and not (topic and topic.row.is_deleted):
        partitions, _, _ = await SubscriptionReader(log).read({name: log.directory.known[name]})
        kinds = {"subscriptions": bool(partitions), "schemas": name in catalogs.schemas}
        yield _remains("Pulsar", f"topic {name}", kinds)
    if (stream := catalogs.kinesis.get(name)) and not stream.row.is_deleted:
        yield _remains("Kinesis", f"stream {name}", {"consumers": bool(stream.row.consumers)})


def _remains(protocol: str, what: str, kinds: Mapping[str, bool]) -> str:
    kept = [kind for kind, exists in kinds.items() if exists]
    rest = f", but with its {' and '.join(kept)}" if kept else ""
    return (
        f"the {protocol} {what} remains, without records{rest}: a {protocol} client can delete it"
    )

"""The retention that topics set for themselves, checked against and published to the sequencer.

Without an archive, retention applies to the whole log, so a config that keeps more is refused.
The sequencer in turn refuses a retention that keeps less than a topic does. If both are set at the
same time, the sequencer keeps what the topic asks for.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from heapq import nsmallest

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.cluster.trim_holds import (
    LISTED_MAX,
    TOPICS_CELL,
    UNLIMITED,
    TopicRetention,
    TopicRetentions,
)
from corfu.errors import UsageError
from corfu.formats import schema
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import RETENTION_IS_SET, Cell
from corfu.messages.overloads import with_policies_stored
from corfu.text.display import retention_text

from .checkpoints import request_deadline
from .topic_policies import get_retention, protect_topics

_POLICY, _TIME, _SIZE = "cleanup.policy", "retention.ms", "retention.bytes"


def is_compacted(configs: Mapping[str, str]) -> bool:
    """Return True if a topic must keep all records. "compact,delete" allows old ones to expire."""
    return {each.strip() for each in configs.get(_POLICY, "").split(",")} == {"compact"}


def topic_retention(name: str, configs: Mapping[str, str]) -> TopicRetention:
    """Return how long and how much a topic with these configs must keep."""
    if is_compacted(configs):
        return TopicRetention(name, UNLIMITED, UNLIMITED, compacted=True)
    return TopicRetention(name, _amount(configs.get(_TIME)), _amount(configs.get(_SIZE)))


def _amount(value: str | None) -> int:
    try:
        number = int(value or 0)
    except ValueError:
        # Handlers store only numbers, but any writer can append a command.
        return 0
    return UNLIMITED if number < 0 else min(number, UNLIMITED)


async def check_retention(
    log: LogClient, name: str, before: Mapping[str, str], after: Mapping[str, str], *, dry_run: bool
) -> None:
    """Raise RefusedError if a change makes a topic keep more than the log does.

    An idle archive is activated instead, unless `dry_run` is set. A value that the change does not
    increase is accepted. May raise UnavailableError.
    """
    old, new = topic_retention(name, before), topic_retention(name, after)
    increased = TopicRetention(
        name,
        new.time_ms if new.time_ms > old.time_ms else 0,
        new.size_bytes if new.size_bytes > old.size_bytes else 0,
    )
    if not (increased.time_ms or increased.size_bytes) or await log.archive.is_on():
        return
    retention = await get_retention(log)
    if not increased.exceeds(retention):
        return
    if await log.archive.has_policies():
        try:
            await log.archive.planned_status(request_deadline(log))
            if not dry_run:
                await log.archive.activate(request_deadline(log), as_admin=False)
        except UsageError as error:
            raise RefusedError(
                Code.POLICY_VIOLATION,
                f"topic {new if new.compacted else increased} would keep more than the log, which "
                f"needs the archive or `corfu retention off`: {error}",
            ) from error
        return
    if new.compacted:
        raise RefusedError(Code.POLICY_VIOLATION, RETENTION_IS_SET)
    # Never advise a lower value for the topic: it may hold the state of a schema registry.
    remedy = "`corfu retention off`"
    if increased.time_ms < UNLIMITED:
        remedy = f"`corfu retention set` with limits that cover the topic, or {remedy}"
    raise RefusedError(
        Code.POLICY_VIOLATION,
        f"topic {increased} would keep more than the log, which keeps "
        f"{retention_text(retention.time_s, retention.size_bytes)} for all topics: run {remedy}",
    )


def topic_retentions(state: GatewayState) -> TopicRetentions:
    """Return the summary of all topics' retention."""
    # Many topics share their settings, and only the first few names of each can be listed.
    names: defaultdict[tuple[str | None, ...], list[str]] = defaultdict(list)
    for topic in state.topics.values():
        if configs := topic.configs:
            names[configs.get(_POLICY), configs.get(_TIME), configs.get(_SIZE)].append(topic.name)
    candidates, total = [], 0
    for same in names.values():
        shared = topic_retention("", state.topics[state.names[same[0]]].configs)
        if shared.time_ms or shared.size_bytes:
            candidates += [replace(shared, name=name) for name in nsmallest(LISTED_MAX, same)]
            total += len(same)
    return replace(TopicRetentions.summarize(candidates), total=total)


async def publish_retention(log: LogClient, state: GatewayState) -> None:
    """Store the topics' retention in the directory, unless that of a later state is there.

    With an archive, each topic's stream gets its own policy, and the log's retention is set free.
    """
    if await log.archive.is_on(fresh=False):
        await protect_topics(log, state)
        published = (await log.directory.cells(request_deadline(log))).get(TOPICS_CELL)
        number = 1 + (0 if published is None else published.number)
        cell = Cell(TOPICS_CELL, number, schema.pack(TopicRetentions()))
    else:
        cell = Cell(TOPICS_CELL, int(state.at), schema.pack(topic_retentions(state)))
        if await log.archive.has_policies(fresh=False):
            cell = with_policies_stored(cell)
    await log.directory.raise_cell(cell, request_deadline(log))

"""Admin requests that a topic's owner serves from memory: subscriptions, cursors and statistics.

A request for a partitioned topic applies to each partition separately, so a failure may leave it
done for only some. Lists and statistics omit the subscriptions that the caller may not describe.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Annotated, Any, TypeVar
from urllib.parse import quote

from msgspec import Meta, Struct

from corfu.cluster.rights import Operation
from corfu.gateway.core.http_exchange import HttpError
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.pulsar.delivery.subscriptions import TopicSubscriptions
from corfu.gateway.pulsar.handlers.producers import TopicProducers
from corfu.gateway.pulsar.protocol.message_ids import LATEST, MessageId
from corfu.gateway.pulsar.protocol.names import NO_PARTITION
from corfu.gateway.pulsar.protocol.wire import decode_body
from corfu.gateway.pulsar.topics.catalog import check_partition
from corfu.gateway.pulsar.topics.topic import LoadedTopic

from .calls import AdminCall, AdminResponse, conflict, not_found, precondition_failed

T = TypeVar("T")

_CONCURRENT_PARTITIONS_MAX = 128
"""This many partitions share their requests to the cluster. More would delay other clients."""

_Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
_TIME_MS_MAX = 253_402_300_799_000
"""The end of the year 9999."""
_Stats = dict[str, Any]
_SUMMED = (
    *("msgBacklog", "msgBacklogNoDelayed", "msgDelayed", "totalMsgExpired", "unackedMessages"),
    *("msgRateOut", "msgThroughputOut", "msgOutCounter", "bytesOutCounter"),
)
"""The statistics of a subscription that are added up over the partitions."""


class _Cursor(Struct, rename="camel"):
    """A position in a request's body. With `excluded`, it is that of the next message."""

    ledger_id: _Int64
    entry_id: _Int64
    batch_index: Annotated[int, Meta(ge=-1, lt=2**31)] = -1
    excluded: bool = False

    @property
    def message_id(self) -> MessageId:
        if self.batch_index < 0:
            return MessageId(self.ledger_id, self.entry_id + self.excluded)
        return MessageId(self.ledger_id, self.entry_id, self.batch_index + self.excluded)


async def list_subscriptions(call: AdminCall) -> list[str]:
    """List the subscriptions of a topic, or of any of its partitions."""
    rights, (subscriptions, partitions) = await _rights(call), await _subscriptions(call)
    names = {name for each in partitions for name in subscriptions.names(each)}
    return sorted(e for e in names if rights.allows(Operation.DESCRIBE, e, subscriptions.owner(e)))


async def create_subscription(call: AdminCall) -> None:
    """Create a subscription at the position in the body, by default the latest."""
    start = call.json(_Cursor, _Cursor(LATEST.ledger, LATEST.entry)).message_id
    name, rights = call.path["subscription"], await _rights(call)
    subscriptions, partitions = await _subscriptions(call)
    rights.require(Operation.READ, name, subscriptions.owner(name))
    if not (missing := [each for each in partitions if name not in subscriptions.names(each)]):
        raise conflict(f"subscription {name} already exists")
    await _for_each(missing, lambda each: subscriptions.open(each, name, start, rights=rights))


async def delete_subscription(call: AdminCall) -> None:
    """Delete a subscription. With `force`, disconnect its consumers."""
    subscriptions, name, partitions = await _with_subscription(call, Operation.DELETE)
    force = call.flag("force")
    # These come first, so that a refusal deletes nothing.
    busy = {each for each in partitions if subscriptions.get(each, name).consumers}
    for group in (busy, set(partitions) - busy):
        await _for_each(sorted(group), lambda each: subscriptions.delete(each, name, force=force))


async def reset_to_id(call: AdminCall) -> None:
    """Move a subscription's cursor to a message id."""
    await _reset(call, call.json(_Cursor).message_id)


async def reset_to_time(call: AdminCall) -> None:
    """Move a subscription's cursor to a publish time, in Unix milliseconds."""
    await _reset(call, max(0, call.number("time")))


async def skip_messages(call: AdminCall) -> None:
    """Acknowledge a subscription's oldest messages."""
    if (count := call.number("count")) < 0:
        raise precondition_failed(f"cannot skip {count} messages: use a positive number")
    subscriptions, name, partitions = await _with_subscription(call, Operation.READ)
    await subscriptions.skip(_only_one(call, partitions), name, count)


async def clear_backlog(call: AdminCall) -> None:
    """Acknowledge all messages of a subscription."""
    subscriptions, name, partitions = await _with_subscription(call, Operation.READ)
    await _for_each(partitions, lambda each: subscriptions.skip(each, name, None))


async def get_last_message_id(call: AdminCall) -> dict[str, int]:
    """Return the id of the last message of a partition or a non-partitioned topic."""
    subscriptions, partitions = await _subscriptions(call)
    last = await subscriptions.last_message_id(_only_one(call, partitions))
    return {
        "ledgerId": last.ledger,
        "entryId": last.entry,
        "partitionIndex": call.topic.partition,
        "batchIndex": last.batch_index,
    }


async def get_batch(call: AdminCall) -> AdminResponse:
    """Return the payload of the message or batch with an id, and its metadata as headers."""
    ledger, entry = call.number("ledger"), call.number("entry")
    subscriptions, partitions = await _subscriptions(call)
    if (body := await subscriptions.read_batch(_only_one(call, partitions), ledger, entry)) is None:
        raise not_found(f"message {ledger}:{entry} of {call.topic}")
    metadata, payload = decode_body(body)
    if metadata.compression or metadata.encryption_keys:
        raise precondition_failed(f"message {ledger}:{entry} is stored unopened: use a reader")
    if (principal := call.caller.principal) is not None and principal.is_metered:
        if principal.fetch.delay_s() > 0:
            raise HttpError(HTTPStatus.TOO_MANY_REQUESTS, "the key exceeds its fetch quota")
        principal.charge_fetch(len(body))
    published = datetime.fromtimestamp(min(metadata.publish_time, _TIME_MS_MAX) / 1000, UTC)
    properties = {
        each.key.decode(errors="replace"): each.value.decode(errors="replace")
        for each in metadata.properties
    }
    headers = {
        "content-type": "application/octet-stream",
        "X-Pulsar-Message-ID": f"{ledger}:{entry}",
        "X-Pulsar-PROPERTY": json.dumps(properties).replace("\x7f", "\\u007f"),
        "X-Pulsar-publish-time": published.isoformat(timespec="milliseconds"),
    }
    if metadata.HasField("partition_key"):
        headers["X-Pulsar-partition-key"] = quote(metadata.partition_key)
    if metadata.HasField("num_messages_in_batch"):
        headers["X-Pulsar-num-batch-message"] = str(metadata.num_messages_in_batch)
    return AdminResponse(bytes(payload), headers)


async def compact(call: AdminCall) -> None:
    """Hide superseded messages from the consumers that read the compacted topic."""
    subscriptions, partitions = await _subscriptions(call)
    await _for_each(partitions, subscriptions.compact)


async def get_compaction_status(call: AdminCall) -> dict[str, str]:
    """Report whether the topic was compacted. A compaction is complete when its request returns."""
    subscriptions, partitions = await _subscriptions(call)
    is_compacted = all(map(subscriptions.is_compacted, partitions))
    return {"status": "SUCCESS" if is_compacted else "NOT_RUN", "lastError": ""}


async def get_stats(call: AdminCall) -> _Stats:
    """Return the producers and subscriptions of a partition or a non-partitioned topic."""
    topic, partitions = await _loaded(call)
    return await _partition_stats(call, topic, _only_one(call, partitions), await _rights(call))


async def get_partitioned_stats(call: AdminCall) -> _Stats:
    """Return the statistics of a partitioned topic, in total and for each partition."""
    topic, partitions = await _loaded(call)
    if not topic.row.partitions or call.topic.partition != NO_PARTITION:
        raise not_found(f"partitioned topic {call.topic}")
    rights = await _rights(call)
    found = await _for_each(partitions, lambda each: _partition_stats(call, topic, each, rights))
    parts = {str(call.topic.with_partition(number)): each for number, each in enumerate(found)}
    counters: Counter[str] = Counter()
    subscriptions: dict[str, _Stats] = {}
    for part in parts.values():
        counters.update({key: part[key] for key in ("msgInCounter", "bytesInCounter")})
        for name, stats in part["subscriptions"].items():
            old = subscriptions.get(name, {"consumers": []})
            sums = {key: stats[key] + old.get(key, 0) for key in _SUMMED}
            subscriptions[name] = (
                stats | sums | {"consumers": old["consumers"] + stats["consumers"]}
            )
    return {
        **counters,
        "publishers": [each for part in parts.values() for each in part["publishers"]],
        "subscriptions": subscriptions,
        "metadata": {"partitions": topic.row.partitions},
        "partitions": {} if call.query.get("perPartition") == "false" else parts,
    }


async def _partition_stats(
    call: AdminCall, topic: LoadedTopic, partition: int, rights: SubscriptionRights
) -> _Stats:
    """The counters cover the producers that are connected."""
    producers = [each for each in topic.part(TopicProducers).all() if each.partition == partition]
    publishers = [
        {
            "producerId": each.id,
            "producerName": each.name,
            "accessMode": each.mode.name.title().replace("_", ""),
            "address": each.session.address,
            "clientVersion": each.session.client_version,
            "metadata": each.metadata,
        }
        for each in producers
    ]
    return {
        "msgInCounter": sum(each.messages for each in producers),
        "bytesInCounter": sum(each.bytes for each in producers),
        "publishers": publishers,
        "subscriptions": await call.service.subscriptions(topic).stats(partition, rights),
        "deduplicationStatus": "Enabled" if topic.deduplicates else "Disabled",
        "ownerBroker": call.service.ownership.urls.http.partition("://")[2],
    }


async def _reset(call: AdminCall, start: MessageId | int) -> None:
    subscriptions, name, partitions = await _with_subscription(call, Operation.READ)
    target = await subscriptions.publish_window(start) if isinstance(start, int) else start
    await _for_each(partitions, lambda each: subscriptions.reset(each, name, target))


async def _for_each(partitions: Sequence[int], work: Callable[[int], Awaitable[T]]) -> list[T]:
    """Return the result for each partition, or raise the first error once no work is running."""
    results: list[T] = []
    for first in range(0, len(partitions), _CONCURRENT_PARTITIONS_MAX):
        group = partitions[first : first + _CONCURRENT_PARTITIONS_MAX]
        for result in await asyncio.gather(*map(work, group), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results


async def _loaded(call: AdminCall) -> tuple[LoadedTopic, list[int]]:
    """Load the path's topic, and return it with the partitions that the path names."""
    name = call.topic
    topic = await call.service.topic(name)
    if name.partition == NO_PARTITION:
        return topic, list(range(topic.row.partitions or 1))
    check_partition(topic.row, name)
    return topic, [name.partition]


async def _subscriptions(call: AdminCall) -> tuple[TopicSubscriptions, list[int]]:
    topic, partitions = await _loaded(call)
    return call.service.subscriptions(topic), partitions


async def _rights(call: AdminCall) -> SubscriptionRights:
    return await SubscriptionRights.load(call.service.log, call.caller, call.topic.stream)


async def _with_subscription(
    call: AdminCall, operation: Operation
) -> tuple[TopicSubscriptions, str, list[int]]:
    """Require a right on the path's subscription. Return its name, and the partitions with it."""
    name, rights = call.path["subscription"], await _rights(call)
    subscriptions, partitions = await _subscriptions(call)
    rights.require(operation, name, subscriptions.owner(name))
    await subscriptions.check_key(name, call.caller)
    if not (found := [each for each in partitions if name in subscriptions.names(each)]):
        raise not_found(f"subscription {name[:300]} of {call.topic}")
    return subscriptions, name, found


def _only_one(call: AdminCall, partitions: list[int]) -> int:
    if len(partitions) > 1:
        example = call.topic.with_partition(0)
        raise precondition_failed(f"{call.topic} is partitioned: name a partition, like {example}")
    return partitions[0]

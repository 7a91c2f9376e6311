"""Promotion: ends a mirror, and creates its consumers in the target. It needs no source."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

from msgspec import msgpack
from msgspec.structs import replace

from corfu.admin.waiting import Waiter
from corfu.client.log_client import LogClient
from corfu.cluster.skips import first_number, skip_end
from corfu.errors import ChangedError, UsageError
from corfu.gateway.kafka.broker.offset_skip import skip_kafka_offsets
from corfu.messages import (
    MIRROR_REGISTRY,
    PROMOTED_COPIES_PREFIX,
    QUEUE_GROUP_SUFFIX,
    GuardedKind,
    SkipOffsets,
    StreamState,
)
from corfu.transactional.guarded import open_guarded
from corfu.transactional.table_reader import Rows
from corfu.transactional.transactions import Transaction
from corfu.types import Offset

from .erasures import finish_erasures
from .groups import promote_group, remove_stale_group
from .kafka_groups import promote_kafka_groups
from .policies import (
    activate_for_policies,
    before_promotion,
    copy_policy,
    policy_difference,
    target_states,
)
from .promoted import PromotedGroup, PromotedMirror
from .queues import NO_TOPIC, MirroredQueue, QueueName, decode_queues, promote_queue
from .state import (
    DIFFERENCES_KEY,
    GROUP_PREFIX,
    PULSAR_PREFIX,
    STATE_KEY,
    GapError,
    MirroredStream,
    MirrorState,
    decode_groups,
    decode_state,
    decode_stream,
    done_prefix,
    internal_table,
    may_lack_rows,
    rows_under,
    state_table,
)
from .store import MirrorStore
from .subscriptions import promote_subscriptions

_LOSS = "it may repeat records or lack outputs, because this cluster has trimmed or lost offsets"

_POLICY_RETRIES = 3


class Promotion:
    """Promotes one mirror. It can be repeated after any failure."""

    def __init__(self, log: LogClient, name: str, *, accepts_gap: bool = False) -> None:
        self._log = log
        self._accepts_gap = accepts_gap
        self._name = name
        self._table = state_table(log, name)

    async def run(self, waiter: Waiter | None = None) -> tuple[MirrorState, list[PromotedGroup]]:
        """Fence the mirror, finish its erasures, and translate its consumers.

        `waiter` limits the wait for the erasures.

        Raises:
            UsageError: The mirror does not exist.
            GapError: It has stopped at a gap, which is not accepted. Nothing was changed.
        """
        log, store = self._log, MirrorStore(self._log, self._name)
        has_loss = await may_lack_rows(log, self._table)
        if await self._table.get(STATE_KEY) is None and not has_loss:
            raise UsageError(f"there is no mirror {self._name}: see corfu mirror show")
        is_upgraded = await log.directory.is_upgraded(log.internals.deadline(None))
        if is_upgraded and await self._table.get(STATE_KEY) is None:
            # The promotion fails without this row, but the copies must not stay read-only.
            await store.release_copies(Offset(0))
        await log.transact(self._fence)
        await store.load()
        mirror, queues = PromotedMirror(store), decode_queues(store.rows)
        first_offset, promoted_at = store.state.first_offset, store.state.promoted_at
        assert first_offset is not None
        assert promoted_at is not None
        waiter = waiter or Waiter(log.endpoint.now, log.internals.deadline(None))
        await finish_erasures(mirror, store, waiter)
        if store.state.spec.prefix:
            name, deadline = (
                PROMOTED_COPIES_PREFIX + store.state.spec.prefix,
                waiter.request_deadline(),
            )
            await open_guarded(log.internals.backend, name, GuardedKind.STREAM, deadline)
        await _set_policies(mirror)
        if is_upgraded:
            # Rule `skip-lost-numbers`. This also raises the fences of the groups that follow.
            await store.ask(SkipOffsets(log.endpoint.new_request(), first_offset))
        results = await _promote_groups(mirror, queues)
        results += await promote_kafka_groups(mirror)
        if is_upgraded:
            await _skip_kafka_offsets(mirror, first_offset)
            await store.release_copies(promoted_at)
        results += await _promote_pulsar_topics(mirror, queues)
        return store.state, [e._replace(problem=e.problem or _LOSS * has_loss) for e in results]

    async def _fence(self, tx: Transaction) -> None:
        state = decode_state(await tx.get(self._table, STATE_KEY, b""))
        age_s = state.caught_up_at and self._log.internals.wall_time() - state.caught_up_at
        if state.promoted_at is None:
            if state.gap and not self._accepts_gap:
                raise GapError(
                    f"mirror {self._name} has stopped at a gap, so all records from {state.cursor} "
                    f"of its source on are missing here: {state.gap}. Copy the later ones with "
                    "corfu mirror start --skip-lost, or promote it with --accept-gap"
                )
            if state.caught_up_at:
                state = replace(state, last_lag_s=round(max(0.0, age_s), 1))
            # The read fails the commit if the mirror copies anything from this offset on.
            state = replace(state, promoted_at=self._log.internals.tables.offset)
            for name in state.spec.streams:
                tx.delete(internal_table(self._log, MIRROR_REGISTRY), state.spec.target_name(name))
        if state.first_offset is None:
            first_offset = skip_end(max(state.since, state.cursor.offset), age_s)
            state = replace(state, first_offset=first_offset)
            tx.put(self._table, STATE_KEY, msgpack.encode(state))


async def _skip_kafka_offsets(mirror: PromotedMirror, first_offset: Offset) -> None:
    if mirror.earlier_results("offsets", "") is None:
        log, spec, floor = mirror.log, mirror.spec, first_number(first_offset)
        if spec.prefix:
            names = map(spec.target_name, spec.streams)
            found = [
                await log.directory.find_stream(e, log.internals.deadline(None)) for e in names
            ]
            if ids := [*filter(None, found)]:
                await skip_kafka_offsets(log, floor, ids)
        else:
            # A standby takes over the source's names, also those of topics that were not copied.
            await skip_kafka_offsets(log, floor, ())
        await mirror.complete("offsets", "", [])


async def _set_policy(
    mirror: PromotedMirror, name: str, stream: MirroredStream, state: StreamState
) -> StreamState:
    """Copy a stream's policy, although a gateway may store that of its new topic meanwhile."""
    for _ in range(_POLICY_RETRIES):
        with suppress(ChangedError):
            return await copy_policy(mirror.log, stream, state, mirror.options, is_admin=True)
        state = (await target_states(mirror.log, mirror.spec))[name]
    return await copy_policy(mirror.log, stream, state, mirror.options, is_admin=True)


async def _set_policies(mirror: PromotedMirror) -> None:
    """Set the policies that a mirror without an admin key could not, and update its differences."""
    log, resolved = mirror.log, set()
    if mirror.earlier_results("policies", "") is not None:
        return
    streams = {name: decode_stream(mirror.rows, name) for name in mirror.spec.streams}
    await activate_for_policies(log, streams.values(), mirror.options)
    for name, state in (await target_states(log, mirror.spec)).items():
        stream = streams[name]
        if not state.is_hidden and await _set_policy(mirror, name, stream, state) != state:
            # The archive may still have been idle when the mirror stored the difference.
            for earlier in (state, None):
                text = policy_difference(log, before_promotion(stream), earlier, mirror.options)
                resolved.add(f"stream {mirror.spec.target_name(name)}: {text}")

    async def remove_resolved(tx: Transaction) -> None:
        state = decode_state(await tx.get(mirror.table, STATE_KEY, b""))
        old = msgpack.decode(mirror.rows[DIFFERENCES_KEY], type=list[str])
        tx.put(mirror.table, DIFFERENCES_KEY, msgpack.encode([e for e in old if e not in resolved]))
        tx.put(
            mirror.table,
            STATE_KEY,
            msgpack.encode(replace(state, differences_from=log.internals.tables.offset)),
        )

    if resolved and DIFFERENCES_KEY in mirror.rows:
        await log.transact(remove_resolved)
    await mirror.complete("policies", "", [])


async def _promote_groups(
    mirror: PromotedMirror, queues: Mapping[QueueName, MirroredQueue]
) -> list[PromotedGroup]:
    groups, results = decode_groups([*mirror.rows.items()]), []
    for name in mirror.spec.groups:
        own = mirror.spec.target_name(name)
        if (group := groups.get(name)) is None:
            results.append(PromotedGroup(own, False, "its cursors were never copied"))
        elif (earlier := mirror.earlier_results("group", name)) or group.is_translated:
            results += earlier or [PromotedGroup(own, True)]
        else:
            await remove_stale_group(mirror, own)
            prefix = done_prefix(group.id)
            done = {k[len(prefix) :]: v for k, v in mirror.rows.items() if k.startswith(prefix)}
            # A queue has no done rows.
            if name.endswith(QUEUE_GROUP_SUFFIX) and not done:
                results += await promote_queue(
                    mirror, name, group, queues.get((NO_TOPIC, name.encode()))
                )
            else:
                results += await promote_group(mirror, name, group, done)
            row = msgpack.encode(replace(group, is_translated=True))
            await mirror.table.put(GROUP_PREFIX + name.encode(), row)
    return results


async def _promote_pulsar_topics(
    mirror: PromotedMirror, queues: Mapping[QueueName, MirroredQueue]
) -> list[PromotedGroup]:
    topics: dict[str, tuple[dict[bytes, MirroredQueue], Rows]] = defaultdict(lambda: ({}, {}))
    for (stream, name), queue in queues.items():
        topics[stream][0][name] = queue
    for (stream, key), row in rows_under(mirror.rows, PULSAR_PREFIX, tuple[str, bytes]).items():
        topics[stream][1][key] = row
    results = []
    for stream in sorted(topics.keys() - {NO_TOPIC}):
        if (own := mirror.earlier_results("pulsar", stream)) is None:
            own = await promote_subscriptions(mirror, stream, *topics[stream])
        results += own
    return results

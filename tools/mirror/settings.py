"""Keeps the shapes, policies and starts of a mirror's copies current, and lists what differs."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

from msgspec import msgpack
from msgspec.structs import replace

from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.messages import COMMANDS_STREAM, GuardedKind, Retention, StreamState
from corfu.types import Offset, Position, StreamId

from .catalogs import catalog_differences, copy_catalogs
from .deletions import DeletionCopier
from .policies import (
    activate_for_policies,
    before_promotion,
    copy_policy,
    is_own_choice,
    limits_text,
    policy_difference,
    source_policy,
    target_states,
)
from .source import SourceShapes, SourceSnapshot
from .state import BEGINNING, DIFFERENCES_KEY, HEARTBEAT_S, decode_stream
from .store import MirrorStore
from .topics import SourceTopic, copy_topic, kept_partitions


class SettingsCopier:
    """Applies what a `SourceReader` has read. Its calls run in the order of the commits.

    Attributes:
        partitions: The source topics whose partitions are kept, with the target's partition counts.
    """

    def __init__(self, store: MirrorStore, warn: Callable[[str], None], *, is_admin: bool) -> None:
        self.partitions: dict[str, tuple[SourceTopic, int]] = {}
        self._store, self._warn, self._is_admin = store, warn, is_admin
        self._kafka = KafkaState(store.log)
        self._deletions = DeletionCopier(store, self._kafka)
        self._inputs: dict[tuple[str, str], object] = {}
        """What each comparison was last made for, by stream and subject."""
        self._results: dict[str, dict[str, Sequence[str | None]]] = defaultdict(dict)
        self._expires_at = 0.0
        self._warned: list[str] = []

    def forget(self) -> None:
        """Repeat all comparisons, because the target may have been changed by others."""
        self._inputs.clear()
        self._expires_at = self._store.log.endpoint.now() + HEARTBEAT_S

    def _is_new(self, name: str, subject: str, *inputs: object) -> bool:
        old, self._inputs[name, subject] = self._inputs.get((name, subject)), inputs
        return old != inputs

    async def copy_shapes(self, shapes: SourceShapes, reached: Offset) -> None:
        """Prepare the target for the source's records from the offset `reached` on."""
        store, log, rows = self._store, self._store.log, {}
        if log.endpoint.now() >= self._expires_at:
            self.forget()
        for name, topic in shapes.topics.items():
            own = store.state.spec.target_name(name)
            if not self._is_new(name, "topic", topic, log.directory.shapes.get(own)):
                continue
            row = decode_stream(store.rows, name)
            is_first, row = not row.partitions, replace(row, partitions=topic.partitions)
            # This commit stops a second process, whose copies assume the old partition count.
            await (store.check_current() if is_first else store.put_streams({name: row}))
            self._results[name]["topic"] = await copy_topic(
                self._kafka, own, topic, copies_configs=bool(store.options.policies)
            )
            if (count := kept_partitions(log, own, topic)) is None:
                self.partitions.pop(name, None)
                start = None
            else:
                self.partitions[name] = topic, count
                start = row.keeps_partitions_from or (
                    self._first_kept(own, topic) if is_first else store.state.listed_until
                )
            rows[name] = replace(row, keeps_partitions_from=start)
        await store.put_streams(rows)
        passed = bisect_right(shapes.catalogs.boundaries(), reached)
        if self._is_new("", "catalogs", shapes.catalogs, passed):
            await copy_catalogs(store, shapes.catalogs, reached)

    def _first_kept(self, own: str, topic: SourceTopic) -> Position:
        """Return `keeps_partitions_from` for a mirror that may predate `MirrorOptions`."""
        store = self._store
        has_kept = own in store.log.directory.shapes and not (
            store.state.spec.groups or topic.earlier
        )
        return BEGINNING if has_kept else store.options.exact_from

    async def copy_policies(self, snapshot: SourceSnapshot, shapes: SourceShapes) -> None:
        """Copy the policies. `shapes` is the newer of the two."""
        store, log, rows = self._store, self._store.log, {}
        await store.check_current()
        states = await target_states(log, store.state.spec)
        for name in store.state.spec.streams:
            row, state = decode_stream(store.rows, name), states.get(name)
            source, topic = snapshot.states.get(name), shapes.topics.get(name)
            guarded = log.directory.guarded.get(store.state.spec.target_name(name))
            is_table = guarded is not None and guarded.kind is GuardedKind.TABLE
            # A deletion resets the policy, and that must not delete the copies.
            is_deleted = (topic is not None and topic.is_deleted) or (
                source is not None and (source.is_hidden or source.stream != shapes.ids[name])
            )
            if is_deleted or (is_table and (source is None or state is None)):
                self._results[name]["policy"] = []
                continue
            owner, policy = source_policy(source, topic)
            row = replace(row, owner=owner, policy=policy)
            if state is not None:
                is_inherited = store.state.history is not None or (
                    is_table and not (state.policy.lag_s_max or state.policy.expiry_s)
                )
                if row.replaceable is None and is_inherited:
                    row = replace(row, replaceable=state.policy)
                if self._is_new(name, "policy", row, state):
                    state = await copy_policy(
                        log, before_promotion(row), state, store.options, is_admin=self._is_admin
                    )
                if not is_own_choice(row, state):
                    row = replace(row, replaceable=state.policy)
            rows[name] = row
            self._results[name]["policy"] = [
                policy_difference(log, before_promotion(row), state, store.options)
            ]
        await store.put_streams(rows)
        may_activate = self._is_admin and not states and self._is_new("", "activation", rows)
        if may_activate and await activate_for_policies(log, rows.values(), store.options):
            await self.copy_policies(snapshot, shapes)

    async def copy_deletions(self, snapshot: SourceSnapshot) -> None:
        """Compare the starts. All records up to the time of the snapshot must be copied."""
        store, limit = self._store, self._store.state.listed_until
        states = await target_states(store.log, store.state.spec)
        for name in store.state.spec.streams:
            own, state = store.state.spec.target_name(name), states.get(name)
            source = snapshot.states.get(name, StreamState(StreamId(0)))
            source = replace(source, start=max(source.start, snapshot.trim_mark))
            if source.start and self._is_new(name, "start", source, state):
                self._results[name]["start"] = [
                    await self._deletions.copy_start(own, source, state)
                ]
            starts = {} if snapshot.kafka is None else snapshot.kafka.starts.get(name, {})
            starts = {number: min(at, limit) for number, at in starts.items()}
            if starts and self._is_new(name, "partition starts", starts):
                exact_from = decode_stream(store.rows, name).keeps_partitions_from
                found = await self._deletions.copy_partition_starts(own, starts, exact_from)
                self._results[name]["partition starts"] = [found]

    async def store_differences(self, snapshot: SourceSnapshot, shapes: SourceShapes) -> None:
        """Store the differences for `corfu mirror show`, and warn of the new ones."""
        store, log = self._store, self._store.log
        retention = (await log.directory.retention(request_deadline(log))).retention
        found = [
            f"stream {store.state.spec.target_name(name)}: {text}"
            for name in store.state.spec.streams
            for text in self._of_stream(name, snapshot, shapes, retention)
        ]
        found += [
            f"group {name} is not copied: it is not among the mirror's --groups"
            for name in snapshot.other_groups
        ]
        found += [
            f"the dead letters of group {name} are not copied: {dead} is not among the mirror's "
            "--streams"
            for name, dead in snapshot.other_letters
        ]
        if snapshot.kafka_problem:
            found.append(
                f"Kafka groups and configs are not copied: in the source, {snapshot.kafka_problem}"
            )
        for name in snapshot.kafka_groups:
            if not store.options.kafka_groups:
                found.append(f"Kafka group {name} is not copied: see --kafka-groups")
            elif COMMANDS_STREAM not in log.directory.known:
                found.append(f"Kafka group {name} needs a Kafka gateway in this cluster")
        if store.state.differences_from is None:
            # An older version has rewritten the state without the row's offset.
            store.rows.pop(DIFFERENCES_KEY, None)
        await store.put([(DIFFERENCES_KEY, msgpack.encode(found))])
        for text in found:
            if text not in self._warned:
                self._warn(text)
        self._warned = found

    def _of_stream(
        self, name: str, snapshot: SourceSnapshot, shapes: SourceShapes, retention: Retention
    ) -> Iterator[str]:
        row = decode_stream(self._store.rows, name)
        if (own := row.uncopied) is not None:
            yield (
                f"the source lacks {own.count:,} of its records, from {own.first} to {own.last} "
                "inclusive, which were written here before this mirror began"
            )
        for _, results in sorted(self._results[name].items()):
            yield from filter(None, results)
        ours, theirs = limits_text(retention), limits_text(snapshot.retention)
        if row.owner is not None and row.policy.inherits and ours != theirs:
            yield f"the log's retention keeps {ours} here, and {theirs} in the source"
        if row.keeps_partitions_from not in (None, BEGINNING):
            end = row.keeps_partitions_from
            yield f"the copies from below {end} of the source may be in other Kafka partitions"
        if keys := snapshot.unknown_pulsar_keys.get(name):
            yield (
                f"its Pulsar rows of an unknown kind, such as {min(keys)!r:.60}, are not copied: "
                "upgrade this mirror"
            )
        yield from catalog_differences(self._store, shapes.catalogs, name)

"""Creates a mirror and its target's streams, or checks an existing one. Refusals come first."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from msgspec import msgpack
from msgspec.structs import replace

from corfu.admin.waiting import Waiter
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.errors import ChangedError, UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.keys import SECRET_BYTES
from corfu.messages import MIRROR_REGISTRY, GuardedKind
from corfu.queues.rows import Row
from corfu.transactional.guarded import open_guarded
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, Position

from .groups import read_groups
from .history import EarlierMirror, Predecessor
from .kafka_groups import groups_of
from .positions import CommitPositions
from .records import CopyTransaction
from .shared_erasures import exchange_erasures
from .source_hold import SourceHold
from .state import (
    BEGINNING,
    OPTIONS_KEY,
    SECRET_KEY,
    STATE_KEY,
    STREAM_PREFIX,
    MirroredStream,
    MirrorOptions,
    MirrorSpec,
    MirrorState,
    MirrorStoppedError,
    decode_options,
    decode_state,
    decode_stream,
    holder_name,
    in_commits,
    internal_table,
    may_lack_rows,
    positions_stream,
    row_key,
    state_table,
    write_rows,
)
from .status import mirror_states
from .topics import create_topic


def _check_names(spec: MirrorSpec) -> None:
    for what, names in (("stream", spec.streams), ("group", spec.groups)):
        for name in names:
            checked_name(spec.target_name(checked_name(name, what)), what)


async def _copies_in(log: LogClient) -> dict[str, str]:
    """Return the mirror that writes each copy in a cluster.

    A forced trim can delete the registry's rows, but a mirror's state is in each of its commits.
    """
    return {
        state.spec.target_name(stream): name
        for name, state in (await mirror_states(log)).items()
        if state.promoted_at is None
        for stream in state.spec.streams
    }


class MirrorCreator:
    """Opens the mirror `name` from `source` to `target`."""

    def __init__(
        self,
        name: str,
        source: LogClient,
        target: LogClient,
        warn: Callable[[str], None],
        *,
        is_admin: bool,
    ) -> None:
        self._name = name
        self._source, self._target = source, target
        self._warn, self._is_admin = warn, is_admin
        self._table = state_table(target, name)

    async def open(
        self,
        spec: MirrorSpec | None,
        choices: Mapping[str, bool],
        predecessor: Predecessor | None,
        waiter: Waiter,
    ) -> None:
        """See `Mirror.open`."""
        source, target, earlier = self._source, self._target, None
        rows = dict(await self._table.items())
        if await may_lack_rows(target, self._table):
            # Each commit has its cursor, so the last remaining one follows all remaining copies.
            cursor = decode_state(rows.get(STATE_KEY, b"")).cursor
            self._warn(
                "the target has trimmed or lost offsets, and copies that were there are not made "
                f"again: the mirror continues at {cursor} of its source"
            )
        if is_new := STATE_KEY not in rows:
            earlier = predecessor and await self._find_earlier(predecessor)
            if (spec := earlier.next_spec if earlier else spec) is None:
                raise UsageError(f"there is no mirror {self._name} yet: name the streams to copy")
            state = MirrorState(source.cluster, spec, Offset(0), BEGINNING)
            options = MirrorOptions(policies=True)
        else:
            state = decode_state(rows[STATE_KEY])
            self._check_spec(state, spec := spec or state.spec)
            options, history = decode_options(rows, state), state.history
            if predecessor not in (None, history and (history.mirror, history.is_failback)):
                raise UsageError(f"mirror {self._name} already exists: use another name")
        options = replace(options, **choices)
        # Streams cannot be renamed, so check before anything is created.
        await self._check_source(spec, options, is_new=is_new)
        until = BEGINNING if earlier is None else await self._shared_until(earlier)
        if is_new and earlier is None:
            await self._refuse_repetition(spec)
        if not is_new:
            copies = [spec.target_name(name) for name in spec.streams]
            await target.guarded.find(copies, target.internals.deadline(None))
        for name in spec.streams:
            await self._create_stream(name, spec.target_name(name), options, is_new=is_new)
        await open_guarded(
            target.internals.backend,
            positions_stream(self._name),
            GuardedKind.STREAM,
            target.internals.deadline(None),
        )
        state = replace(state, since=await source.tail(), copied_at=target.internals.wall_time())
        if await source.archive.is_on():
            # From here on, the client also reads no evicted offset from a unit that still has it.
            status = await source.archive.status(source.internals.deadline(None))
            state = replace(state, first_manifest=status.number)
        if earlier is not None:
            for part in in_commits(await exchange_erasures(source, target, earlier, waiter)):
                await self._prepare(part, None)
            state, options = await self._share_history(earlier, until, state, options)
        taken = await _copies_in(target) if is_new else {}
        await target.transact(self._register, state, options, choices, taken)
        # Of two mirrors that register at once, at least one sees the other's targets now.
        await self._refuse_copies(spec)

    async def _check_source(
        self, spec: MirrorSpec, options: MirrorOptions, *, is_new: bool
    ) -> None:
        """Refuse what this mirror cannot copy."""
        source, target = self._source, self._target
        _check_names(spec)
        if is_new:
            await source.directory.stream_ids(
                spec.streams, source.internals.deadline(None), create=False
            )
        for name in spec.streams:
            await source.directory.find_stream(name, source.internals.deadline(None))
        await self._refuse_copies(spec)
        found = await read_groups(source, spec, is_new=is_new)
        for name in sorted(set(spec.groups) - found.keys()):
            self._warn(f"the source has no group {name}: it is copied once it exists")
        if options.deletions and self._is_admin and await target.archive.is_idle():
            await target.archive.activate(request_deadline(target))
        if options.deletions and not (self._is_admin and await target.archive.is_on()):
            raise UsageError(
                "copying deletions needs an admin key, and the archive in this cluster: provide "
                "both, or pass --no-deletions"
            )
        if is_new and options.policies and not self._is_admin:
            await self._refuse_unprotected(spec)
        kafka = KafkaState(source)
        if is_new and options.kafka_groups:
            await kafka.advance()
            groups = groups_of(kafka.state, spec.streams)
            if groups and not await target.directory.has_gateways(request_deadline(target)):
                raise UsageError(
                    f"the Kafka group {groups[0]} cannot be copied, because no Kafka gateway has "
                    "run in this cluster: start one first, or pass --no-kafka-groups"
                )
            if kafka.problem and any(name in source.directory.shapes for name in spec.streams):
                raise UsageError(
                    f"Kafka groups cannot be copied: in the source, {kafka.problem}. To do without "
                    "them, pass --no-kafka-groups"
                )

    async def _refuse_unprotected(self, spec: MirrorSpec) -> None:
        """Refuse a guarded stream with a policy, which a writer cannot exempt from retention."""
        source, target = self._source, self._target
        retention = (await target.directory.retention(request_deadline(target))).retention
        if not ((retention.time_s or retention.size_bytes) and await source.archive.is_on()):
            return
        for stream in filter(None, map(source.directory.guarded.get, spec.streams)):
            state = await source.archive.state_of(stream.id, request_deadline(source))
            if stream.kind is GuardedKind.STREAM and not state.policy.inherits:
                raise UsageError(
                    f"the policy of the guarded stream {stream.name} cannot be copied with a "
                    "writer key, so this cluster's retention would delete its copies: use an admin "
                    "key, or pass --no-policies"
                )

    async def _find_earlier(self, predecessor: Predecessor) -> EarlierMirror:
        name, is_failback = predecessor
        where = "the source" if is_failback else "this cluster"
        state = (await mirror_states(self._source if is_failback else self._target)).get(name)
        if state is None:
            raise UsageError(f"{where} has no mirror {name}: run corfu mirror show there")
        if state.promoted_at is None:
            raise UsageError(f"mirror {name} has not ended: run corfu mirror promote in {where}")
        earlier = EarlierMirror(self._source, self._target, predecessor, state)
        await self._refuse_repetition(earlier.next_spec, earlier)
        return earlier

    async def _shared_until(self, earlier: EarlierMirror) -> Position:
        if (until := await earlier.originals_until()) is None:
            raise UsageError(
                f"{'this cluster' if earlier.is_failback else 'the source'} is not the source of "
                f"mirror {earlier.name}, and has none of the records that it has listed: check the "
                "addresses, or copy everything to new streams with --streams"
            )
        return until

    async def _refuse_repetition(
        self, spec: MirrorSpec, chosen: EarlierMirror | None = None
    ) -> None:
        """Refuse a mirror that would copy again what an earlier one has copied in any direction."""
        names = {(name, spec.target_name(name)) for name in spec.streams}
        related = []
        for is_failback, log in ((True, self._source), (False, self._target)):
            for name, state in (await mirror_states(log)).items():
                other = EarlierMirror(
                    self._source, self._target, Predecessor(name, is_failback), state
                )
                own = other.next_spec
                if state.promoted_at is not None and names & {
                    (n, own.target_name(n)) for n in own.streams
                }:
                    related.append(other)
        for other in sorted(related, key=lambda each: -each.generation):
            is_later = chosen is None or other.generation > chosen.generation
            if is_later and other.state.listed_until != BEGINNING and await other.originals_until():
                option = "--failback" if other.is_failback else "--resume"
                raise UsageError(
                    f"mirror {other.name} has already copied these streams between the two "
                    f"clusters, and their records would be stored twice: pass {option} "
                    f"{other.name}, without --streams, --groups and --prefix"
                )

    async def _share_history(
        self, earlier: EarlierMirror, until: Position, state: MirrorState, options: MirrorOptions
    ) -> tuple[MirrorState, MirrorOptions]:
        """Store what the clusters share, and return the state and options that go with it."""
        spec, old = state.spec, await earlier.rows()
        if earlier.is_failback and SECRET_KEY in old:
            # The earlier mirror's source was probably down during its promotion.
            name, streams = holder_name(earlier.name, self._source), earlier.state.spec.streams
            await SourceHold(self._target, name, old[SECRET_KEY], streams, self._warn).release()
        history, cursor, uncopied = await earlier.compare(spec, until)
        async for listed in earlier.shared_positions(history):
            await self._prepare([], listed)
        rows = []
        for name, old_name in zip(spec.streams, earlier.state.spec.streams, strict=True):
            row, before = MirroredStream(uncopied=uncopied.get(name)), decode_stream(old, old_name)
            if OPTIONS_KEY not in old or (
                before.partitions and before.keeps_partitions_from != BEGINNING
            ):
                row = replace(row, keeps_partitions_from=history.until)
            rows.append((row_key(STREAM_PREFIX, name), msgpack.encode(row)))
        for part in in_commits(rows):
            await self._prepare(part, None)
        if decode_options(old, earlier.state).exact_from != BEGINNING:
            options = replace(options, exact_from=history.until)
        return replace(state, cursor=cursor, listed_until=history.until, history=history), options

    async def _prepare(self, rows: list[Row], listed: CommitPositions | None) -> None:
        """Commit rows or a list of positions, unless another process has created the mirror."""
        while True:
            with CopyTransaction(self._target) as tx, suppress(ChangedError):
                if await tx.get(self._table, STATE_KEY) is None:
                    write_rows(tx, self._table, rows)
                    if listed is not None:
                        tx.append_copy(listed.as_record(self._name), 0)
                    await tx.commit(large=False)
                return

    async def _create_stream(
        self, name: str, own: str, options: MirrorOptions, *, is_new: bool
    ) -> None:
        """Open the stream `own` in the target, which is created like the source's stream `name`."""
        source, target = self._source, self._target
        if not is_new and own in target.directory.guarded:
            # The source may have dropped the table, or removed the stream.
            return
        if (guarded := source.directory.guarded.get(name)) is not None:
            await open_guarded(
                target.internals.backend, own, guarded.kind, target.internals.deadline(None)
            )
            return
        if is_new:
            if (placement := source.directory.placements.get(name)) is None:
                await target.directory.create_with_native_hash(own, target.internals.deadline(None))
            elif name in source.directory.shapes:
                await create_topic(target, own, placement, sets_policy=not options.policies)
        await target.stream(own).create()

    async def _register(
        self,
        tx: Transaction,
        state: MirrorState,
        options: MirrorOptions,
        choices: Mapping[str, bool],
        copies: Mapping[str, str],
    ) -> None:
        if await tx.get(self._table, SECRET_KEY) is None:
            tx.put(self._table, SECRET_KEY, self._target.entropy(SECRET_BYTES))
        if (row := await tx.get(self._table, STATE_KEY)) is not None:
            self._check_spec(stored := decode_state(row), state.spec)
            old = await tx.get(self._table, OPTIONS_KEY)
            options = replace(decode_options({OPTIONS_KEY: old} if old else {}, stored), **choices)
            if msgpack.encode(options) == old:
                return
            state = replace(stored, revision=stored.revision + 1)
        else:
            registry = internal_table(self._target, MIRROR_REGISTRY)
            for own in map(state.spec.target_name, state.spec.streams):
                if other := (await tx.get(registry, own, b"")).decode() or copies.get(own):
                    raise UsageError(f"mirror {other} already writes to the stream {own}")
                tx.put(registry, own, self._name)
        tx.put(self._table, OPTIONS_KEY, msgpack.encode(options))
        tx.put(self._table, STATE_KEY, msgpack.encode(state))

    def _check_spec(self, state: MirrorState, spec: MirrorSpec) -> None:
        if self.checked(state).spec != spec:
            raise UsageError(
                f"mirror {self._name} has other streams, groups or another prefix, which cannot be "
                "changed: see corfu mirror show, or use another name"
            )

    async def _refuse_copies(self, spec: MirrorSpec) -> None:
        """Rule `copies-are-not-copied`."""
        if self._source.cluster == self._target.cluster and not spec.prefix:
            raise UsageError("the source is the target cluster, so the copies need a prefix")
        copies = await _copies_in(self._source)
        for name in spec.streams:
            if (mirror := copies.get(name)) is not None:
                raise UsageError(
                    f"the source's stream {name} is written by its mirror {mirror}, and "
                    "copies are not copied again: mirror the original"
                )

    def checked(self, state: MirrorState) -> MirrorState:
        """Return the state, unless it is promoted or has another source."""
        if state.promoted_at is not None:
            raise MirrorStoppedError(f"mirror {self._name} was promoted, and copies nothing more")
        if state.source != self._source.cluster:
            raise MirrorStoppedError(
                f"mirror {self._name} copies the cluster {state.source}, but the source is "
                f"{self._source.cluster}: check --from. If the source was restored from a backup, "
                f"promote this mirror, and start one with another name and --resume {self._name}"
            )
        return state

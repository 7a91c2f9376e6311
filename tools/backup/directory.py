"""Turns directories of the old cluster into the one that belongs to a prefix of its log.

No single directory does. One from before the prefix's end may lack the names of streams that have
records in it. One from afterwards may have cursors, starts and a checkpoint beyond it.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.empty_ranges import EMPTY_RANGES_CELL
from corfu.cluster.features import ClusterFeature
from corfu.cluster.skips import first_number
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.formats import schema
from corfu.formats.labels import NO_STREAM
from corfu.messages import (
    QUEUE_GROUP_SUFFIX,
    QUEUE_PREFIX,
    ArchivePlacement,
    ArchiveRun,
    GuardedInfo,
    NamedStream,
    PolicyOwner,
    StoredFile,
    StreamState,
    is_removable,
)
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.state.archive import (
    ArchiveProgress,
    ConfigureArchive,
    config_of,
    store_progress,
)
from corfu.sequencer.state.archive_move import forget_move
from corfu.sequencer.state.archive_placement import store_placement
from corfu.sequencer.state.deleted_streams import purge_stream, released_name, rename_stream
from corfu.sequencer.state.directory import (
    ARCHIVE_CONFIG,
    EXEMPT_STREAMS,
    Directory,
    Kind,
)
from corfu.sequencer.state.dropped_tables import dropped_tables, remove_table
from corfu.sequencer.state.erasures import restore_erasures
from corfu.sequencer.state.gateways import cell_of, shape_of
from corfu.sequencer.state.groups import (
    DeleteGroup,
    RangeTable,
    find_group,
    highest_fence,
    restart_groups,
)
from corfu.sequencer.state.guarded import group_of_done_table
from corfu.sequencer.state.guarded_rows import all_guarded, find_guarded, readable_id, store_guarded
from corfu.sequencer.state.history_bounds import bounds_of, limit_bounds, raise_bounds
from corfu.sequencer.state.holds import forget_holds
from corfu.sequencer.state.idle_archive import (
    ActivateArchive,
    ConfigureIdleArchive,
    pause_idle_archive,
    was_activated,
)
from corfu.sequencer.state.marks import ARCHIVED, EVICT_UNTIL, UNCOUNTED_UNTIL, mark_of
from corfu.sequencer.state.model import RESTORED_SLOT, enabling_command
from corfu.sequencer.state.older_ranges import clear_older_ranges
from corfu.sequencer.state.policies import (
    is_hidden,
    reveal,
    set_guarded_policies,
    state_of,
    states_after,
    store_state,
)
from corfu.sequencer.state.retention import limit_samples
from corfu.sequencer.state.services import forget_services
from corfu.sequencer.state.tenants import keep_rights_revision
from corfu.types import Offset, Position, StreamId

from .files import NO_GATEWAYS

_ERA, _FLOOR, _LAST_PART = slice(2, 10), slice(10, 18), slice(26, 34)
"""The positions of these fields of `CheckpointPointer` in its cell."""


def gateway_era(directory: Directory) -> int:
    """Return the era of the gateways' state, or `NO_GATEWAYS`."""
    if not directory.has_gateways:
        return NO_GATEWAYS
    pointer = cell_of(directory, POINTER_CELL)
    return 0 if pointer is None else int.from_bytes(pointer.value[_ERA])


def checkpoint_part(directory: Directory) -> int | None:
    """Return the offset of the last part of the gateways' checkpoint; None if there is none."""
    pointer = cell_of(directory, POINTER_CELL)
    return None if pointer is None else int.from_bytes(pointer.value[_LAST_PART], signed=True)


def drop_keys(directory: Directory) -> None:
    """Remove the access keys, which are valid only in the cluster that made them.

    Rules, quotas and gateway marks stay. They belong to a label, and so apply to its next key.
    """
    keep_rights_revision(directory)
    for kind in (Kind.KEY, Kind.KEY_RULES, Kind.KEY_ORDER):
        for name in list(directory.entries(kind)):
            directory.remove(kind, name)


def turn_archive_on(directory: Directory, later: Directory, trim_mark: Offset) -> None:
    """Turn the archive on with the settings of a later directory, unless it is on."""
    if not directory.has_archive and (config := config_of(later)) is not None:
        directory.enable(ClusterFeature.ARCHIVE)
        kind = ConfigureArchive
        if directory.has_idle_archive and was_activated(later):
            ConfigureIdleArchive(replace(config, revision=0)).apply(directory)
            kind = ActivateArchive
        problem = kind(replace(config, revision=1), trim_mark).apply(directory)
        assert problem is None, problem


def merge_later(
    directory: Directory, later: Directory, end: Offset, log_end: Offset | None = None
) -> None:
    """Add what the entries below `end` need from a later directory of the same gateway era.

    That is the names of new or reused streams, the gateways' offset floor, and the groups' fences.
    `log_end` is the end of the log, if archived records follow the entries.
    """
    renamed, kept = _merge_renames(directory, later, log_end or end)
    removed, kept = _merge_removals(directory, later, log_end or end, kept)
    dropped = _merge_drops(directory, later, end)
    _merge_features(directory, later)
    for name, row in later.entries(Kind.STREAM).items():
        if name in directory.entries(Kind.GUARDED) or name.decode() in kept:
            # Another stream or a table had this name at the end.
            continue
        if directory.get(Kind.STREAM, name) != row:
            _add_stream(directory, later, name)
        elif not is_hidden(later, name.decode()):
            reveal(directory, [name.decode()])
        if later.is_permanent(name.decode()):
            directory.put(Kind.PERMANENT, name, b"")
    _add_guarded(directory, later, kept)
    _merge_bounds(directory, later)
    for name in later.entries(Kind.SHAPE):
        shape = shape_of(later, name.decode())
        # A shape's revision is a log offset. One beyond the log would reject all new shapes.
        if shape is not None and shape.revision <= end:
            _copy_rows(directory, later, name, Kind.SHAPE, Kind.COMPACTED)
    if (pointer := cell_of(later, POINTER_CELL)) is not None:
        _raise_floor(directory, pointer.value[_FLOOR])
    if directory.is_open:
        restart_groups(directory, Position(end, 0), max(map(highest_fence, (directory, later))))
    for stream in renamed + removed + [NamedStream(each.name, each.id) for each in dropped]:
        _remove_groups_of(directory, stream)


def _merge_bounds(directory: Directory, later: Directory) -> None:
    """Take over the bounds of histories, except deletions, whose records are restored."""
    ids = (StreamId(int.from_bytes(key, "little")) for key in later.entries(Kind.HISTORY))
    for stream in directory.stream_names(ids):
        raise_bounds(directory, stream, replace(bounds_of(later, stream), deleted=Offset(0)))


def _merge_renames(
    directory: Directory, later: Directory, end: Offset
) -> tuple[list[NamedStream], set[str]]:
    """Of the streams whose names tables have taken, rename those that were deleted below `end`.

    Returns them, and both names of each other one.
    """
    renamed: list[NamedStream] = []
    kept: set[str] = set()
    for row in [*directory.entries(Kind.STREAM), *directory.entries(Kind.GUARDED)]:
        stream = readable_id(directory, name := row.decode())
        assert stream is not None
        if readable_id(later, new := released_name(name, stream)) != stream:
            continue
        state, start = state_of(directory, stream), state_of(later, stream).start
        if start < end or state.is_hidden:
            rename_stream(directory, name, new)
            if directory.has_policies and not state.is_hidden:
                store_state(directory, replace(state, start=start, is_hidden=True))
            renamed.append(NamedStream(name, stream))
        else:
            kept |= {name, new}
    return renamed, kept


def _merge_removals(
    directory: Directory, later: Directory, end: Offset, kept: set[str]
) -> tuple[list[NamedStream], set[str]]:
    """Of the streams whose names were reused, remove those that were deleted below `end`.

    Returns them, and `kept` with the names of the others. The streams that Kafka gateways remove
    are left out.
    """
    shaped = directory.entries(Kind.SHAPE).keys() - directory.entries(Kind.PERMANENT).keys()
    names = [name.decode() for name in directory.entries(Kind.STREAM) if name not in shaped]
    names += [each.name for each in all_guarded(directory) if is_removable(each)]
    removed: list[NamedStream] = []
    kept = set(kept)
    for name in names:
        old = readable_id(directory, name)
        assert old is not None
        if name in kept or readable_id(later, name) in (None, old):
            continue
        # The new stream has no record below its own start, or below the old one's deletion.
        start = (find_guarded(later, name) or state_of(later, old)).start
        if start < end or state_of(directory, old).is_hidden:
            purge_stream(directory, name, old)
            removed.append(NamedStream(name, old))
        else:
            kept.add(name)
    return removed, kept


def _raise_floor(directory: Directory, floor: bytes) -> None:
    if (pointer := cell_of(directory, POINTER_CELL)) is not None:
        value = bytearray(pointer.value)
        value[_FLOOR] = max(pointer.value[_FLOOR], floor)
        row = pointer.number.to_bytes(8, "little") + value
        directory.put(Kind.CELL, POINTER_CELL.encode(), row)


def _copy_rows(directory: Directory, later: Directory, name: bytes, *kinds: Kind) -> None:
    for kind in kinds:
        if (row := later.get(kind, name)) is None:
            directory.remove(kind, name)
        else:
            directory.put(kind, name, row)


def _add_stream(directory: Directory, later: Directory, name: bytes) -> None:
    _copy_rows(directory, later, name, Kind.STREAM)
    _copy_policy(directory, later, StreamId(later.number(Kind.STREAM, name)))


def _add_guarded(directory: Directory, later: Directory, kept: set[str]) -> None:
    for stream in all_guarded(later):
        group = group_of_done_table(stream.name)
        has_owner = group is None or RangeTable.load(directory, group) is not None
        if has_owner and stream.name not in kept and find_guarded(directory, stream.name) is None:
            store_guarded(directory, stream)
            _copy_policy(directory, later, stream.id)
    streams = list(all_guarded(directory))
    # Listings rely on the order of the ids, which `_merge_drops` may have broken.
    if streams != (ordered := sorted(streams, key=lambda each: each.id)):
        for stream in ordered:
            directory.remove(Kind.GUARDED, stream.name.encode())
            store_guarded(directory, stream)


def _merge_drops(directory: Directory, later: Directory, end: Offset) -> list[GuardedInfo]:
    """Drop and return the tables whose markers are below `end`. Add those dropped later."""
    last_id, dropped = directory.number(Kind.OWN, b"id"), []
    for table, marker in reversed(list(dropped_tables(later))):
        is_new = table.id > last_id and table.start < end
        if is_new and readable_id(directory, table.name) is None:
            store_guarded(directory, table)
            if directory.has_archive:
                set_guarded_policies(directory, [table])
        if marker < end and readable_id(directory, table.name) == table.id:
            remove_table(directory, table, marker)
            dropped.append(table)
    return dropped


def _remove_groups_of(directory: Directory, stream: NamedStream) -> None:
    """Remove the groups that had to be removed before a table or stream could lose its name."""
    for name in [each.decode() for each in directory.entries(Kind.GROUP)]:
        group = find_group(directory, name)
        is_queue = QUEUE_PREFIX + name == stream.name + QUEUE_GROUP_SUFFIX
        if group is not None and (is_queue or stream.id in group[1]):
            DeleteGroup(name, group[0]).apply(directory)


def _merge_features(directory: Directory, later: Directory) -> None:
    """Take over the enabled features and the last id."""
    for name in (b"opened", b"version", b"id", EXEMPT_STREAMS):
        if (row := later.get(Kind.OWN, name)) is not None:
            directory.put(Kind.OWN, name, row)
    for feature in ClusterFeature:
        if feature.row is not None and later.is_enabled(feature):
            directory.enable(feature)


def _copy_policy(directory: Directory, later: Directory, stream: StreamId) -> None:
    """Without its policy, the log's retention would apply to a stream."""
    state = state_of(later, stream)
    is_of_gateway = state.owner in (PolicyOwner.TOPIC, PolicyOwner.GATEWAY)
    needs_no_archive = is_of_gateway or state.is_kept_forever
    if directory.has_archive or (directory.has_idle_archive and needs_no_archive):
        store_state(directory, StreamState(stream, owner=state.owner, policy=state.policy))
    if directory.has_idle_archive and state.owner is PolicyOwner.GATEWAY:
        directory.put(Kind.GATEWAY_STREAM, stream.to_bytes(8, "little"), b"")


def adapt_to_new_cluster(directory: Directory, end: Offset, first_offset: Offset) -> None:
    """Remove what refers to the old cluster's members and ballots, or to offsets above `end`.

    The new cluster continues at `first_offset`, which raises its fences and its Kafka floor too.
    """
    # Replicas of the previous release do not know skipped offsets.
    for feature in (*INITIAL_FEATURES, ClusterFeature.RELEASE_0_7):
        if not directory.is_enabled(feature):
            problem = directory.execute(RESTORED_SLOT, enabling_command(feature))
            assert problem is None, problem
    directory.put_number(Kind.OWN, b"opened", RESTORED_SLOT)
    floor = first_number(first_offset)
    # A salvage by an earlier release has left fences far above the floor.
    fence = max(floor, highest_fence(directory) + first_offset - end)
    restart_groups(directory, Position(end, 0), fence)
    _raise_floor(directory, floor.to_bytes(8))
    limit_samples(directory, end)
    limit_bounds(directory, end)
    # No mirror continues from a restored cluster.
    forget_holds(directory, Kind.MIRROR_HOLD)
    forget_holds(directory, Kind.SUBSCRIPTION_HOLD)
    forget_services(directory)
    restore_erasures(directory)
    pause_idle_archive(directory)
    forget_move(directory)
    clear_older_ranges(directory)
    # Those ranges may cover records whose deletion the restore undoes.
    directory.remove(Kind.CELL, EMPTY_RANGES_CELL.encode())
    for stream in list(all_guarded(directory)):
        store_guarded(directory, replace(stream, start=min(stream.start, end)))
    for state in states_after(directory, 0, len(directory.entries(Kind.POLICY))):
        is_kept = directory.has_archive and state.stream != NO_STREAM
        revision = state.topic_revision if is_kept else min(state.topic_revision, end)
        store_state(directory, replace(state, start=min(state.start, end), topic_revision=revision))
    for mark in (EVICT_UNTIL, UNCOUNTED_UNTIL):
        if mark_of(directory, mark) > end:
            directory.put_number(Kind.ARCHIVE, mark, end)


def replace_archive(
    directory: Directory,
    *,
    number: int,
    manifest: StoredFile | None,
    archived: Offset,
    store: str,
    copies: int,
    placement: ArchivePlacement | None = None,
) -> None:
    """Point the directory at the restored archive, and pause retention and compaction."""
    config = config_of(directory)
    assert config is not None
    if placement is not None:
        store_placement(directory, placement)
        copies = 1 if config.store else min(copies, config.copies)
    config = replace(config, store=store, copies=copies, is_paused=True)
    directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(config))
    directory.put_number(Kind.ARCHIVE, ARCHIVED, archived)
    store_progress(directory, ArchiveProgress(number, manifest, ArchiveRun()))

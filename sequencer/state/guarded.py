"""The commands that create guarded streams. No I/O. They tolerate being applied late or twice."""

from __future__ import annotations

from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import needs_all_rows
from corfu.messages import (
    DONE_PREFIX,
    PULSAR_CATALOG,
    PULSAR_GROUP,
    GroupId,
    GuardedInfo,
    GuardedKind,
    guarded_name_problem,
    not_guarded_refusal,
)
from corfu.refusals import RetentionSetError, with_code
from corfu.types import Offset, Position, StreamId

from .directory import Directory, DirectoryCommand, Kind, OpenFeature
from .groups import GroupProblem, RangeTable, add_group
from .guarded_rows import find_guarded, store_guarded
from .policies import set_guarded_policies
from .retention import retention_of, table_title

_REMEDY = "turn the archive on (corfu archive on), or the retention off (corfu retention off)"


def retention_refusal(table: str, remedy: str = _REMEDY) -> str:
    """Return the refusal of a table that the log's retention would cut."""
    text = f"the log's retention would delete rows of a table ({table_title(table)}): {remedy}"
    return with_code(RetentionSetError, text)


class OpenGuarded(OpenFeature, frozen=True):
    """Command that enables guarded streams, once every replica supports them."""

    feature = ClusterFeature.GUARDED


def group_of_done_table(name: str) -> GroupId | None:
    """Return the group whose progress a table records; None for any other name."""
    digits = name.removeprefix(DONE_PREFIX)
    is_id = digits != name and digits.isdigit() and len(digits) <= 10
    return GroupId(int(digits)) if is_id else None


class AddGuarded(DirectoryCommand, frozen=True):
    """Command for `CreateGuarded`. `apply_command` raises `start` to at least closed_until."""

    name: str
    kind: GuardedKind
    start: Offset = Offset(0)

    def apply(self, directory: Directory) -> str | None:
        """Create the stream, unless it exists."""
        name, is_table = self.name, self.kind is GuardedKind.TABLE
        if find_guarded(directory, name) is not None:
            return None
        if refusal := guarded_name_problem(name) or directory.full(Kind.GUARDED):
            return refusal
        if directory.stream_id(name) is not None:
            return not_guarded_refusal(name)
        if name.startswith(DONE_PREFIX):
            group = group_of_done_table(name)
            if not is_table or group is None or RangeTable.load(directory, group) is None:
                return GroupProblem.NO_GROUP
        # Rule `compacted-or-retention`.
        cuts_tables = retention_of(directory).trims and not directory.has_archive
        if cuts_tables and needs_all_rows(name, self.kind):
            return retention_refusal(name)
        stream = GuardedInfo(name, StreamId(directory.new_id()), self.kind, self.start)
        store_guarded(directory, stream)
        if name == PULSAR_CATALOG:
            add_group(directory, PULSAR_GROUP, (stream.id,), Position(self.start, 0))
        if directory.has_archive:
            set_guarded_policies(directory, [stream])
        return None

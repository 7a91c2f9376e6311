"""Planted bugs in filtered reads and consumer groups."""

from __future__ import annotations

from corfu.groups.assignment import Assignment
from corfu.sequencer.handlers.group_coordinator import GroupCoordinator
from corfu.sequencer.handlers.groups import ConsumerGroupHandler
from corfu.sequencer.state.groups import RangeUpdate
from corfu.storage_units.handlers.reads import FilteredReadHandler
from corfu.tools.lab.workload.members import MemberOptions

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit

_READERS = sim_options(streams=True, fault_gap_s=NEVER_S, seconds=1.0, network=LOSSY)


def group_options(*kinds, **changes):
    """Return the options of a run with a consumer group, and only these kinds of group fault."""
    own = {"members": 2, "member_dead_s": 0.5, "clients": 1, "read_gap_s": 1.0, **changes}
    return sim_options(streams=True, group_kinds=kinds, group_fault_share=1.0, **own)


BUGS = (
    Bug(
        name="filter-passes-empty",
        broken="A filtered read skips an EMPTY offset, and misses the entry written there later.",
        edits=(
            edit(
                FilteredReadHandler,
                "_recent",
                (
                    "offsets = self._streams.matching(",
                    "after = end + position.step\n"
                    "    if after < message.end and self._state(position, after) is State.DATA:\n"
                    "        end = planted(after)\n"
                    "    offsets = self._streams.matching(",
                ),
            ),
        ),
        options=_READERS,
    ),
    Bug(
        name="lease-from-the-answer",
        broken="A member starts its lease when the reply arrives, not when it sent the heartbeat.",
        edits=(edit(Assignment, "handle_reply", ("sent + reply", "planted(self.now()) + reply")),),
        options=group_options("member_frozen", "member_sleeps", "member_cut_off"),
    ),
    Bug(
        name="lease-without-majority",
        broken="A leader answers a member's heartbeat without confirming its own leadership.",
        edits=(
            edit(
                GroupCoordinator,
                "_confirm_leadership",
                ("self._leader.confirm_then(", "(lambda done, _: done(planted()))("),
            ),
        ),
        options=group_options("member_with_stale_leader", fault_gap_s=1.5, seconds=3.0),
    ),
    Bug(
        name="taken-up-after-let-go",
        broken="A member reacquires slots under the same fence under which it released them.",
        edits=(
            edit(
                Assignment,
                "handle_reply",
                (
                    "if run.fence > self._fences[number]:",
                    "if run.fence > self._fences[number] or planted.when("
                    "number in wanted and number in before and before[number].closed):",
                ),
            ),
        ),
        options=group_options(
            "member_stops",
            "failover_in_hand_over",
            members=3,
            member=MemberOptions(handle_s=0.05),
        ),
    ),
    Bug(
        name="cursor-without-fence",
        broken="A cursor is stored without checking its fence, and so can undo a reset.",
        edits=(
            edit(
                RangeUpdate,
                "applies_to",
                ("slots.fence <= reported.fence", "(slots.fence <= reported.fence or planted())"),
            ),
            # Keep the fence from decreasing, which would reveal the bug before it does harm.
            edit(
                RangeUpdate,
                "apply_to",
                (
                    "slots.member, reported.fence,",
                    "slots.member, max(slots.fence, reported.fence),",
                ),
            ),
        ),
        options=group_options("reset"),
    ),
    Bug(
        name="other-streams-admitted",
        broken="A member is admitted although its streams differ from those of its group.",
        edits=(
            edit(ConsumerGroupHandler, "_open", ("!= names or", "!= names and planted(False) or")),
        ),
        options=group_options("other_streams", seconds=0.5),
    ),
    Bug(
        name="cursor-passes-record-in-hand",
        broken="A member reports a cursor past the record that it is still processing.",
        edits=(
            edit(
                Assignment,
                "_cursor_ranges",
                (
                    "fence, run.cursor)",
                    "fence, min(Position(slot.cursor.offset, slot.cursor.index"
                    " + planted.when(slot.number in self._busy)) for slot in run.slots))",
                ),
            ),
        ),
        options=group_options("member_killed", member=MemberOptions(slow_share=0.05)),
    ),
)

"""Planted bugs in closing, trimming and rebuilding."""

from __future__ import annotations

from corfu.sequencer.leader.rebuild import Rebuilder
from corfu.sequencer.leader.trim import OffsetCloser, TrimOperation
from corfu.storage_units.handlers.control import ControlHandler
from corfu.storage_units.repair.rebuild import RebuildHandler
from corfu.storage_units.storage.identity import UnitIdentity
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, Bug, sim_options
from .planting import edit

REBUILDS = sim_options(
    spares=1,
    kinds=("long_absence", "wipe", "cut_between_units"),
    fault_gap_s=0.5,
    seconds=4.0,
    network=LOSSY,
)
_TRIMS = sim_options(
    spares=1,
    trim_clients=1.0,
    trim_share=0.9,
    kinds=("long_absence", "wipe"),
    fault_gap_s=0.5,
    seconds=4.0,
)
_IGNORE_TRIM_MARK = (
    "store.raise_marks(message.trim_mark, message.closed_until)",
    "store.raise_marks(planted(Offset(0)), message.closed_until)",
)

BUGS = (
    Bug(
        name="closed-before-decided",
        broken="closed_until advances although the offsets below it have not been settled.",
        edits=(
            edit(
                OffsetCloser,
                "_close",
                (
                    "(self._fill(part) for part in parts if part.start < part.end)",
                    "planted(())",
                ),
            ),
        ),
        options=sim_options(kinds=("kill", "leader_blink"), network=LOSSY),
    ),
    Bug(
        name="trim-mark-lost-on-rebuild",
        broken="Only TrimTo raises a unit's trim mark, so a unit that joins later misses it.",
        edits=(
            edit(ControlHandler, "seal", _IGNORE_TRIM_MARK),
            edit(ControlHandler, "install", _IGNORE_TRIM_MARK),
            edit(ControlHandler, "probe", _IGNORE_TRIM_MARK),
            edit(RebuildHandler, "rebuild", _IGNORE_TRIM_MARK),
        ),
        options=_TRIMS,
    ),
    Bug(
        name="trim-answered-early",
        broken="trim() returns before any unit has the new trim mark.",
        edits=(
            edit(
                TrimOperation,
                "run",
                (
                    "while lacking := "
                    "[u for u in attached_units(context.state.active) if u not in self._after]:",
                    "while lacking := planted([]):",
                ),
            ),
        ),
        options=sim_options(
            trim_clients=1.0,
            trim_share=1.0,
            kinds=("pause",),
            fault_gap_s=0.1,
            clients=4,
            seconds=6.0,
            append_gap_s=0.005,
            read_gap_s=0.005,
            network=NetworkSettings(loss=0.02, delay_s_max=20e-3),
        ),
    ),
    Bug(
        name="rebuilt-without-copying",
        broken="A rebuild is recorded as complete although nothing was copied.",
        edits=(
            edit(
                Rebuilder,
                "_copy",
                ("await self._copy_range(task, start, end)", "planted(end)"),
            ),
        ),
        options=REBUILDS,
    ),
    Bug(
        name="returned-with-what-lost",
        broken="A returning unit keeps all its old entries without verifying them.",
        edits=(
            edit(
                UnitIdentity,
                "with_new_incarnation",
                (
                    "EarlierIncarnation(self.incarnation, bound)",
                    "EarlierIncarnation(self.incarnation, Offset(2**62))",
                ),
            ),
            edit(
                RebuildHandler,
                "_holds",
                (
                    "name[:2] == (item.entry_id, item.digest)",
                    "(name[:2] == (item.entry_id, item.digest) or planted())",
                ),
                (
                    "if state is not State.DATA:",
                    "if planted.when(state is State.DATA and item.state is State.JUNK):\n"
                    "        return True\n    if state is not State.DATA:",
                ),
            ),
        ),
        options=sim_options(
            kinds=("long_absence", "cut_between_units"),
            fault_gap_s=0.3,
            seconds=3.0,
            append_gap_s=0.005,
            network=LOSSY,
        ),
    ),
)

"""Planted bugs in a unit's durability, damage handling and read scheduling."""

from __future__ import annotations

from corfu.core.scheduler import Scheduler
from corfu.journal import format as journal_format
from corfu.journal.recovery import _Recovery
from corfu.storage_units.process import UnitProcess
from corfu.storage_units.repair.scrub import Scrubber
from corfu.storage_units.storage.recovery import Replayer
from corfu.storage_units.storage.store import Store
from corfu.tools.lab.sim.draw import with_storms

from .bug import Bug, sim_options
from .planting import edit

_BIT_ROT = sim_options(kinds=("rot",), fault_gap_s=0.3, settle_s=30.0, unit_cache_bytes=0)

BUGS = (
    Bug(
        name="reads-without-a-budget",
        broken="A unit serves every Read on arrival, ignoring the scheduler's time budget.",
        edits=(
            edit(
                Scheduler,
                "may_start",
                ("self._spent_us < self._limits.turn_us and", "planted(True) and"),
            ),
        ),
        options=with_storms(sim_options()),
    ),
    Bug(
        name="acknowledged-from-the-page-cache",
        broken="Units acknowledge writes without ever syncing them.",
        edits=(
            edit(
                UnitProcess,
                "start",
                ("synced = identity.sync is SyncMode.ALWAYS", "synced = planted(False)"),
            ),
        ),
        options=sim_options(kinds=("power_cut_all", "power_cut"), fault_gap_s=0.4),
    ),
    Bug(
        name="restart-trusts-the-page-cache",
        broken="Recovery leaves the records that it read in the old file, without a new sync.",
        edits=(
            edit(
                _Recovery,
                "_rewrite_last_batch",
                ("LiveFile(last.start, base.seed", "LiveFile(None, base.seed"),
            ),
            edit(_Recovery, "_keep", ("if not header.opening:", "if planted(False):")),
        ),
        options=sim_options(
            replicas=1,
            units_per_chain=1,
            kinds=("failed_sync", "power_cut", "power_cut_all"),
            fault_gap_s=0.3,
            seconds=4.0,
            append_gap_s=0.005,
        ),
    ),
    Bug(
        name="damage-called-unwritten",
        broken="A damaged record is reported as EMPTY, so a reader fills it with junk.",
        edits=(
            edit(
                Store,
                "state",
                (
                    "return _STATES[cell & STATE_MASK]",
                    "damaged = planted.when(cell & STATE_MASK == State.DAMAGED)\n"
                    "        return State.EMPTY if damaged else _STATES[cell & STATE_MASK]",
                ),
            ),
            edit(
                Store,
                "state_at_head",
                (
                    "if state is State.EMPTY and self.damage.may_be_at(offset):",
                    "if state is not State.EMPTY and self.damage.may_be_at(offset):",
                ),
            ),
        ),
        options=sim_options(
            kinds=("rot",),
            fault_gap_s=0.2,
            settle_s=30.0,
            unit_cache_bytes=0,
            append_gap_s=0.2,
            read_gap_s=0.003,
            clients=3,
            seconds=3.0,
        ),
    ),
    Bug(
        name="damage-dropped-at-restart",
        broken="Recovery drops a damaged record, so its offset appears unwritten.",
        edits=(
            edit(
                Replayer,
                "_record_damage",
                ("assert serial is not None", "return planted(None)"),
            ),
        ),
        options=sim_options(kinds=("rot",), fault_gap_s=0.2, settle_s=30.0, append_gap_s=0.01),
    ),
    Bug(
        name="digest-not-checked",
        broken="An entry read from disk is served although its digest does not match.",
        edits=(
            edit(
                journal_format,
                "body_of",
                (
                    "if len(body) < header.body_bytes "
                    "or xxh3_64_intdigest(body) != header.body_digest:",
                    "if planted.when(xxh3_64_intdigest(body) != header.body_digest):\n"
                    "        return body\n"
                    "    if len(body) < header.body_bytes:",
                ),
            ),
        ),
        options=_BIT_ROT,
    ),
    Bug(
        name="scrub-reads-nothing",
        broken="A scrub reads nothing, so corruption remains until a client reads the entry.",
        edits=(edit(Scrubber, "_step", ("and self._blocks[0] < first_block:", "and planted():")),),
        options=_BIT_ROT,
    ),
)

"""Planted bugs in epoch changes: token windows, T, seals, activation and fencing."""

from __future__ import annotations

from dataclasses import replace

from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.leader.reconfiguration import Reconfigurator
from corfu.sequencer.leader.term import EpochRunner
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import machine
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import ControlHandler
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.recovery import Replayer
from corfu.storage_units.storage.state import UnitState
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, Bug, sim_options
from .planting import edit

_DEPOSED = sim_options(
    chains=2,
    units_per_chain=1,
    clients=3,
    fault_gap_s=0.15,
    seconds=3.0,
    append_gap_s=0.01,
    kinds=("pause", "partition", "partition", "isolate"),
    network=NetworkSettings(delay_s_max=5e-3),
)
"""Partitioned leaders that do not yet know that they are deposed."""

_STALE_CLIENTS = sim_options(
    units_per_chain=1,
    clients=6,
    appenders=1,
    append_gap_s=0.1,
    fault_gap_s=1.0,
    seconds=5.0,
    kinds=("stale_side",),
    network=NetworkSettings(delay_s_max=5e-3),
)
"""Clients that rarely append, so they learn of a new epoch late and still reach the old leader."""

STALE_WRITERS = sim_options(
    chains=2,
    units_per_chain=1,
    clients=4,
    appenders=2,
    append_gap_s=0.02,
    read_gap_s=0.1,
    fault_gap_s=1.0,
    seconds=5.0,
    window_offsets_min=256,
    kinds=("stale_side",),
    network=NetworkSettings(loss=0.3),
)
"""Stale clients that append often, with packet loss that delays sealing and closing."""

_RESTARTS = sim_options(
    fault_gap_s=0.1,
    kinds=("kill", "late", "leader_blink"),
    network=NetworkSettings(loss=0.02, duplicate=0.2, delay_s_max=5e-3, long_delay=0.05,
                            long_delay_s_min=0.05, long_delay_s_max=1.0),
)  # fmt: skip

BELOW_T = "if offset < unit_state.layout.first_offset:"
BELOW_T_IN_CURRENT_EPOCH = (
    "if offset < unit_state.layout.first_offset and message.epoch == context.unit_state.sealed:"
)

BUGS = (
    Bug(
        name="reserved-while-an-intent-is-pending",
        broken="Offsets are reserved and granted after T of the next epoch has been fixed.",
        edits=(
            edit(
                machine,
                "_reserve",
                ("if state.intent is not None:", "if state.intent is not None and not planted():"),
            ),
        ),
        options=sim_options(
            replicas=1,
            chains=3,
            units_per_chain=1,
            clients=3,
            appenders=12,
            append_gap_s=0.01,
            read_gap_s=0.05,
            fault_gap_s=0.5,
            seconds=3.0,
            window_offsets_min=4,
            network=NetworkSettings(loss=0.3),
            latency=DiskLatency(sync_s_min=5e-3, sync_s_max=30e-3),
        ),
    ),
    Bug(
        name="t-below-what-was-granted",
        broken="A new epoch begins at closed_until instead of reserved_until.",
        edits=(
            edit(
                machine,
                "successor",
                (
                    "first = state.reserved_until",
                    "first = planted(max(state.closed_until, state.active.first_offset))",
                ),
            ),
        ),
        options=_DEPOSED,
    ),
    Bug(
        name="window-used-before-it-is-chosen",
        broken="The leader grants tokens from a window that is proposed but not yet chosen.",
        edits=(
            edit(
                TokenHandler,
                "reserve",
                (
                    "return Offset(max(grants.window_end, "
                    "min(wanted, grants.window_end + WINDOW_OFFSETS_MAX)))",
                    "grants.window_end = planted(Offset(max(grants.window_end, wanted)))\n"
                    "    return grants.window_end",
                ),
            ),
        ),
        options=sim_options(
            window_offsets_min=4,
            append_gap_s=0.005,
            appenders=4,
            fault_gap_s=0.15,
            kinds=("leader_blink", "isolate", "partition"),
            network=NetworkSettings(delay_s_max=5e-3),
        ),
    ),
    Bug(
        name="tail-from-memory",
        broken="The leader answers tail() without confirming its leadership with a majority.",
        edits=(
            edit(
                ReplicaCore,
                "_on_get_tail",
                ("not message.linearizable:", "(not message.linearizable or planted()):"),
            ),
        ),
        options=_STALE_CLIENTS,
    ),
    Bug(
        name="installed-before-it-is-active",
        broken="Units receive an intent's layout, and may serve it, before it is activated.",
        edits=(
            edit(
                Reconfigurator,
                "_activate",
                (
                    "first = layout.first_offset",
                    "for unit in layout.units:\n"
                    "        await install(context, unit, planted(layout))\n"
                    "    first = layout.first_offset",
                ),
            ),
        ),
        options=_DEPOSED,
    ),
    Bug(
        name="only-one-unit-sealed",
        broken="The leader activates a layout after sealing only one of its units.",
        edits=(
            edit(
                Reconfigurator,
                "_seal_chains",
                (
                    "units_to_seal(self._context.state, layout, down)",
                    "planted(units_to_seal(self._context.state, layout, down)[:1])",
                ),
            ),
        ),
        options=sim_options(kinds=("leader_blink",)),
    ),
    Bug(
        name="seal-forgotten-on-restart",
        broken="A restarted unit forgets the epoch in which it was last sealed.",
        edits=(
            edit(
                Replayer,
                "_replay_header_only",
                (
                    "if header.kind == RecordKind.SEAL and header.epoch > unit_state.sealed:",
                    "if header.kind == RecordKind.SEAL and not planted():",
                ),
            ),
        ),
        options=_RESTARTS,
    ),
    Bug(
        name="sealed-before-fsync",
        broken="A unit sends Sealed before the seal and the writes before it are durable.",
        edits=(
            edit(
                ControlHandler,
                "seal",
                (
                    "return [Send(sender, sealed)]",
                    "return [Send(sender, sealed, ordered=planted(False))]",
                ),
            ),
        ),
        options=sim_options(
            units_per_chain=1,
            fault_gap_s=0.1,
            kinds=("power_cut", "power_cut_all", "kill_then_power_cut", "leader_blink"),
            latency=DiskLatency(sync_s_min=20e-3, sync_s_max=80e-3),
        ),
    ),
    Bug(
        name="late-forward-obeyed",
        broken="A unit stores a Forward of an older epoch, and forwards it in the new layout.",
        edits=(
            edit(
                WriteHandler,
                "forward",
                (
                    "if refused is not None:",
                    "late = message.epoch < context.unit_state.sealed"
                    " and context.unit_state.serving\n"
                    "    if refused is not None and not planted.when(late):",
                ),
                ("position is None or position.previous is None:", "position is None:"),
                ("if position.previous != sender:", "if not late and position.previous != sender:"),
                (BELOW_T, BELOW_T_IN_CURRENT_EPOCH),
            ),
        ),
        options=sim_options(
            fault_gap_s=0.8,
            seconds=6.0,
            append_gap_s=0.005,
            kinds=("long_absence",),
            network=NetworkSettings(
                delay_s_max=2e-3, long_delay=0.2, long_delay_s_min=1.0, long_delay_s_max=6.0
            ),
        ),
    ),
    Bug(
        name="served-at-restart",
        broken="A restarted unit resumes serving its old epoch without a new seal.",
        edits=(
            edit(
                UnitState,
                "serving",
                (
                    "and self.sealed > self.recovered_epoch",
                    "and (self.sealed > self.recovered_epoch or planted())",
                ),
            ),
        ),
        options=sim_options(
            fault_gap_s=0.15,
            append_gap_s=0.005,
            kinds=("restore",),
            network=LOSSY,
            latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
        ),
    ),
    Bug(
        name="seal-for-any-process",
        broken="A unit accepts a Seal meant for its previous process, unnoticed by the leader.",
        edits=(
            edit(
                ControlHandler,
                "seal",
                (
                    "message.session != self._session",
                    "planted.when(message.session != self._session) and False",
                ),
            ),
            edit(
                EpochRunner,
                "_needs_epoch",
                (
                    "!= last_reply.probed.session",
                    "!= last_reply.probed.session and planted.when(True) and False",
                ),
            ),
        ),
        options=sim_options(
            fault_gap_s=0.05,
            append_gap_s=0.005,
            seconds=1.0,
            alone_s=0.0,
            kinds=("restore", "late", "late"),
            network=NetworkSettings(
                delay_s_max=5e-3, long_delay=0.3, long_delay_s_min=0.05, long_delay_s_max=1.0
            ),
        ),
    ),
    Bug(
        name="old-epoch-served",
        broken="Units accept Writes of older epochs, so a deposed leader's tokens stay valid.",
        edits=(
            edit(
                UnitContext,
                "check_epoch",
                (
                    "if message.epoch == self.unit_state.sealed and self.unit_state.serving:",
                    "if self.unit_state.serving and (message.epoch == self.unit_state.sealed"
                    " or planted.when(message.epoch < self.unit_state.sealed)):",
                ),
            ),
            edit(WriteHandler, "_admit", (BELOW_T, BELOW_T_IN_CURRENT_EPOCH)),
            edit(WriteHandler, "forward", (BELOW_T, BELOW_T_IN_CURRENT_EPOCH)),
        ),
        options=replace(
            STALE_WRITERS,
            append_gap_s=0.005,
            appenders=3,
            entry_bytes_target=1,
            network=NetworkSettings(delay_s_max=20e-3, loss=0.1),
            # Many offsets of the old window remain, and closing them takes a long time.
            sequencer=SequencerSettings(window_s=1.0),
            unit=UnitSettings(fill_offsets_max=3),
        ),
    ),
)

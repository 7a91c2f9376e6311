"""Planted bugs in the order of a client's entries, many of which are in flight."""

from __future__ import annotations

from dataclasses import replace

from corfu.client.appends.order import AppendOrder
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, Bug, sim_options
from .planting import edit

_BURSTS = sim_options(
    clients=1,
    appenders=1,
    append_gap_s=0.1,
    read_gap_s=0.2,
    burst_gap_s=0.03,
    ordered_share=0.0,
    soon=True,
    seconds=1.5,
    network=LOSSY,
)
"""One default client keeps several entries in flight, while servers are killed."""

BUGS = (
    Bug(
        name="head-ignores-predecessor",
        broken="A head stores an entry although it lacks the entry's predecessor.",
        edits=(
            edit(
                WriteHandler,
                "_write_at",
                (
                    "return self._wait_or_refuse(message, predecessor, sender, now)",
                    "planted()",
                ),
            ),
        ),
        options=replace(_BURSTS, units_per_chain=1),
    ),
    Bug(
        name="forward-ignores-predecessor",
        broken="A downstream unit stores an entry although it lacks the entry's predecessor.",
        edits=(
            edit(
                WriteHandler,
                "_forward_at",
                (
                    "return self._waits.add(message, client, predecessor, resume, now)",
                    "planted()",
                ),
            ),
        ),
        # The head must leave the chain while a lost Forward has not been repeated yet.
        options=replace(
            _BURSTS,
            replicas=1,
            burst_gap_s=0.001,
            kinds=("long_absence", "wipe"),
            network=NetworkSettings(loss=0.1, delay_s_max=2e-3),
            fault_gap_s=0.7,
            seconds=1.5,
        ),
    ),
    Bug(
        name="retry-before-later-entries-settle",
        broken="An entry that has lost its offset takes another while later entries are unsettled.",
        edits=(
            edit(
                AppendOrder,
                "requeue",
                ("self._enqueue(entry)", "entry.set_predecessor(0)\n    return planted(None)"),
            ),
        ),
        options=_BURSTS,
    ),
    Bug(
        name="overtaken-entry-retried",
        broken="An entry takes another offset although a later one of its client is in the log.",
        edits=(
            edit(
                AppendOrder,
                "_refusal",
                ("return NotAppendedError(OVERTAKEN)", "planted()"),
            ),
        ),
        options=replace(
            _BURSTS,
            chains=2,
            units_per_chain=1,
            appenders=3,
            replicas=1,
            burst_gap_s=0.1,
            kinds=("chain_away",),
            fault_gap_s=1.5,
            network=NetworkSettings(delay_s_max=2e-3),
            sequencer=SequencerSettings(unit_dead_s=0.5),
            seconds=3.0,
        ),
    ),
)

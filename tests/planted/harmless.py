"""Changes that look like bugs, but that another protocol rule makes harmless.

No run may fail with one of these planted. If one does, move it to the bugs.

- *intent-shown-to-clients*: a unit serves only the sealed epoch whose layout is installed, and only
  activated layouts are installed. A client with an intent's layout gets WrongEpoch until that
  layout is active, and the epoch number of a replaced intent is never reused.
- *granted-twice-for-one-request*: the second grant has different offsets, and the client uses only
  the first reply. The result is a hole that the leader closes, never an offset with two owners.
"""

from __future__ import annotations

from corfu.sequencer.handlers import status
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import Bug, sim_options
from .planting import edit

_DEPOSED = sim_options(
    chains=2,
    units_per_chain=1,
    clients=3,
    fault_gap_s=0.15,
    seconds=3.0,
    append_gap_s=0.01,
    kinds=("pause", "partition", "partition", "isolate"),
    network=NetworkSettings(duplicate=0.2, delay_s_max=5e-3),
)

_SLOW_EPOCHS = sim_options(
    clients=3,
    fault_gap_s=0.2,
    append_gap_s=0.01,
    kinds=("kill", "leader_blink"),
    latency=DiskLatency(sync_s_min=20e-3, sync_s_max=80e-3),
)
"""Intents are long pending, and clients ask for layouts meanwhile."""

HARMLESS = (
    Bug(
        name="intent-shown-to-clients",
        broken="Layout requests are answered with a layout that is not yet active.",
        edits=(
            edit(
                status,
                "layout_is",
                (
                    "layout = state.activated",
                    "layout = state.activated\n"
                    "    if planted.when(state.intent is not None):\n"
                    "        layout = state.intent.layout",
                ),
            ),
        ),
        options=_SLOW_EPOCHS,
    ),
    Bug(
        name="granted-twice-for-one-request",
        broken="A retransmitted token request gets a second grant.",
        edits=(
            edit(
                TokenHandler,
                "handle",
                ("if known is not None:", "if known is not None and not planted():"),
                (
                    "if grants.is_forgotten(request.request):",
                    "if grants.is_forgotten(request.request) and not planted():",
                ),
            ),
        ),
        options=_DEPOSED,
    ),
)

"""Planted bugs that nothing has found yet within 500 seeds or 60 s: gaps of the suite.

One that is found belongs with the others: `python -m tests.planted NAME` runs these, too, if they
are named. What is known of each:

- *accepted-and-not-promised*: the Prepare and the heartbeats of a ballot promise it as well; an
  acceptor must hear the Accept first, and then an older leader. The exhaustive search finds it.
- *active-before-it-is-sealed*, with the state machine's own check taken away: the installs seal the
  units a moment later. With that check it is *only-one-unit-sealed*, which is found.
- *lost-leader-has-carried-nothing*: the leader has to die with its answer and those of all units
  lost. The exhaustive search finds it (*carried-silence-settles*).
- *rebuilt-above-closed-until*: what was missed lies below closed_until later, is answered DAMAGED
  there, and is copied from the other units.
"""

from __future__ import annotations

from corfu.client.relay import RelayWriter
from corfu.sequencer.leader.reconfiguration import Reconfigurator
from corfu.sequencer.leader.repair import Rebuilder
from corfu.sequencer.leader.term import EpochRunner
from corfu.sequencer.paxos.acceptor import Acceptor
from corfu.sequencer.state import machine

from .bug import Bug
from .epochs import STALE_WRITERS
from .group_run import GroupRun
from .planting import edit
from .spreads import CARRIED
from .trims import REBUILDS

UNFOUND = (
    Bug(
        name="lost-leader-has-carried-nothing",
        broken="A client whose leader dies takes a new token, and does not look for its entry.",
        edits=(
            edit(
                RelayWriter,
                "_resolve_token",
                ("await self._search_by_filling(entry, message)", "planted(None)"),
            ),
        ),
        options=CARRIED,
    ),
    Bug(
        name="accepted-and-not-promised",
        broken="Accepting at a ballot does not promise it.",
        edits=(edit(Acceptor, "accept", ("self.promised = ballot", "planted()")),),
        options=GroupRun(replicas=5, loss=0.4, kinds=("isolate", "cut", "cut"), fault_gap_s=0.1),
    ),
    Bug(
        name="active-before-it-is-sealed",
        broken="An epoch is activated, and offsets are granted, with no unit sealed.",
        edits=(
            edit(
                Reconfigurator,
                "_seal_chains",
                (
                    "units = layout.chain_units(self._context.state.closed_until)",
                    "units = planted(())",
                ),
            ),
            edit(
                machine,
                "activate",
                ("if (unit.id, unit.incarnation) not in sealed:", "if False:"),
            ),
            edit(
                EpochRunner,
                "run",
                ("await self._wait_for_installs(installs)", "await asyncio.sleep(0)"),
            ),
        ),
        options=STALE_WRITERS,
    ),
    Bug(
        name="rebuilt-above-closed-until",
        broken="Offsets are copied, and their rebuild is recorded, while they can still change.",
        edits=(
            edit(
                Rebuilder,
                "_copy",
                (
                    "if context.state.closed_until < end:",
                    "if planted.when(context.state.closed_until < end) and False:",
                ),
            ),
            edit(
                machine,
                "_record_rebuilt",
                ("<= state.closed_until:", "<= state.reserved_until:"),
            ),
        ),
        options=REBUILDS,
    ),
)

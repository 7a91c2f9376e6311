"""Planted bugs that the simulator does not find within 500 seeds or 60 s: gaps in its coverage.

`python -m tests.planted NAME` runs one of them. Once it is found, move it to the other bugs. The
known reasons are:

- *accepted-and-not-promised*: a ballot's Prepare and heartbeats also raise the promise, so an
  acceptor must receive the Accept first, and then a message from an older leader. The exhaustive
  search finds it.
- *active-before-it-is-sealed*, which also removes the state machine's own check: installing the
  layout seals the units shortly afterwards. With that check, it is equivalent to
  *only-one-unit-sealed*, which is found.
- *lost-leader-has-carried-nothing*: the leader must crash, and its reply and those of all units
  must be lost. The exhaustive search finds it (*carried-silence-settles*).
- *rebuilt-above-closed-until*: the missed offsets later fall below `closed_until`, where the unit
  reports them as DAMAGED and copies them from the other units.
"""

from __future__ import annotations

from corfu.client.appends.relay import RelayWriter
from corfu.sequencer.leader.rebuild import Rebuilder
from corfu.sequencer.leader.reconfiguration import Reconfigurator
from corfu.sequencer.leader.term import EpochRunner
from corfu.sequencer.paxos.acceptor import Acceptor
from corfu.sequencer.state import machine

from .bug import Bug
from .epochs import STALE_WRITERS
from .fan_out import RELAYED
from .planting import edit
from .replica_sim import ReplicaSimOptions
from .trims import REBUILDS

UNFOUND = (
    Bug(
        name="lost-leader-has-carried-nothing",
        broken="After a leader crash, a client appends again without settling its relayed entry.",
        edits=(
            edit(
                RelayWriter,
                "_resolve_token",
                ("await self._search_by_filling(entry, message, searched)", "planted(None)"),
            ),
        ),
        options=RELAYED,
    ),
    Bug(
        name="accepted-and-not-promised",
        broken="Accepting a value does not raise the acceptor's promised ballot.",
        edits=(edit(Acceptor, "accept", ("self.promised = ballot", "planted()")),),
        options=ReplicaSimOptions(
            replicas=5, loss=0.4, kinds=("isolate", "cut", "cut"), fault_gap_s=0.1
        ),
    ),
    Bug(
        name="active-before-it-is-sealed",
        broken="An epoch is activated, and offsets are granted, before any unit is sealed.",
        edits=(
            edit(
                Reconfigurator,
                "_seal_chains",
                (
                    "units = units_to_seal(self._context.state, layout, down)",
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
        broken="Offsets are copied and recorded as rebuilt while they can still change.",
        edits=(
            edit(
                Rebuilder,
                "_copy",
                (
                    "if context.state.closed_until_of(*read_from) < end:",
                    "if planted.when(context.state.closed_until_of(*read_from) < end) and False:",
                ),
            ),
            edit(
                machine,
                "_record_rebuilt",
                ("not is_closed(state, offsets, command.chains, command.chain)", "False"),
            ),
        ),
        options=REBUILDS,
    ),
)

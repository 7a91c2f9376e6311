"""Planted bugs in chain replication: the head's role, fills, and when values become visible."""

from __future__ import annotations

from corfu.client.appends import write
from corfu.client.reads.chain_reader import ChainReader
from corfu.storage_units.handlers import fills, reads, writes
from corfu.storage_units.handlers.fills import FillHandler
from corfu.storage_units.handlers.selection import Selector
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit

_NETWORK_FAULTS = sim_options(fault_gap_s=NEVER_S, network=LOSSY, seconds=1.5)
"""Network faults only."""

_POWER_CUTS_ONE_UNIT = sim_options(
    units_per_chain=1, fault_gap_s=0.15, kinds=("power_cut", "power_cut_all"), append_gap_s=0.005
)
_POWER_CUTS = sim_options(
    fault_gap_s=0.15,
    kinds=("power_cut", "power_cut_all"),
    append_gap_s=0.005,
    latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
)
_UNIT_OUTAGES = sim_options(
    kinds=("long_absence", "cut_between_units"), fault_gap_s=0.3, network=LOSSY
)

BUGS = (
    Bug(
        name="fill-starts-mid-chain",
        broken="Clients send fills to the tail unit, which decides without the head.",
        edits=(
            edit(
                write,
                "ask_fill",
                (
                    "endpoint.ask(chain[0].address, message, budget_s)",
                    "endpoint.ask(planted(chain[-1]).address, message, budget_s)",
                ),
            ),
            edit(
                FillHandler,
                "_chain_position",
                (
                    "return position if position.previous is None else Reason.WRONG_UNIT",
                    "return position",
                ),
            ),
        ),
        options=_NETWORK_FAULTS,
    ),
    Bug(
        name="range-fill-decided-at-each-unit",
        broken="A downstream unit fills the offsets that it lacks, even if the head has data.",
        edits=(
            edit(
                fills,
                "compare_fill_list",
                (
                    "work.empty = empty.ranges()",
                    "planted.when(bool(work.missing))\n"
                    "    lacking = [Range(h.offset, Offset(h.offset + 1)) for h in work.missing]\n"
                    "    work.empty = tuple(sorted((*empty.ranges(), *lacking)))\n"
                    "    work.missing = []",
                ),
            ),
        ),
        options=_NETWORK_FAULTS,
    ),
    Bug(
        name="junk-over-data",
        broken="A fill overwrites an entry at the head with junk.",
        edits=(
            edit(
                fills,
                "plan_at_head",
                (
                    "case State.EMPTY:",
                    "case State.DATA if planted():\n"
                    "                junk.add(offset)\n"
                    "                empty.add(offset)\n"
                    "            case State.EMPTY:",
                ),
            ),
        ),
        options=_NETWORK_FAULTS,
    ),
    Bug(
        name="junk-over-what-waits-for-fsync",
        broken="A fill treats an entry that is waiting for its fsync as unwritten.",
        edits=(
            edit(
                fills,
                "plan_at_head",
                (
                    "case State.EMPTY:",
                    "case State.DATA if planted.when(store.memory.pending(offset)):\n"
                    "                junk.add(offset)\n"
                    "                empty.add(offset)\n"
                    "            case State.EMPTY:",
                ),
            ),
        ),
        options=sim_options(
            fault_gap_s=0.15,
            append_gap_s=0.005,
            appenders=4,
            clients=3,
            kinds=("leader_blink", "kill"),
            network=NetworkSettings(loss=0.1, delay_s_max=10e-3),
        ),
    ),
    Bug(
        name="data-over-junk",
        broken="A head overwrites junk with an entry.",
        edits=(
            edit(
                WriteHandler,
                "_write_at",
                (
                    "match store.state_at_head(offset):",
                    "held = store.state_at_head(offset)\n"
                    "    if planted.when(held is State.JUNK):\n"
                    "        held = State.EMPTY\n"
                    "    match held:",
                ),
            ),
        ),
        options=sim_options(
            fault_gap_s=NEVER_S,
            network=NetworkSettings(
                loss=0.2,
                delay_s_max=0.1,
                long_delay=0.1,
                long_delay_s_min=0.2,
                long_delay_s_max=1.0,
            ),
        ),
    ),
    Bug(
        name="already-written-without-identity",
        broken="A writer mistakes its own retransmitted entry for another writer's.",
        edits=(
            edit(
                WriteHandler,
                "_write_at",
                (
                    "if name.entry_id != message.entry_id:",
                    "if name.entry_id != message.entry_id or planted():",
                ),
            ),
            edit(
                write,
                "outcome_of_write",
                (
                    "(state is State.DATA and entry_id != entry.id)",
                    "state is State.DATA",
                ),
            ),
        ),
        options=_NETWORK_FAULTS,
    ),
    Bug(
        name="read-before-fsync",
        broken="A read returns an entry that is still waiting for its fsync.",
        edits=(
            edit(
                Selector,
                "_replies",
                (
                    "ordered = not found.durable",
                    "planted.when(not found.durable)\n    ordered = False",
                ),
            ),
        ),
        options=_POWER_CUTS_ONE_UNIT,
    ),
    Bug(
        name="written-before-fsync",
        broken="The tail unit sends Written before its own fsync.",
        edits=(
            edit(
                writes,
                "_forward_or_reply",
                (
                    "return [Send(client, Written(request, epoch, offset, entry_id))]",
                    "return [Send(client, Written(request, epoch, offset, entry_id),"
                    " ordered=planted(False))]",
                ),
            ),
        ),
        options=_POWER_CUTS_ONE_UNIT,
    ),
    Bug(
        name="forward-before-fsync",
        broken="A unit forwards an entry before it has stored it durably.",
        edits=(
            edit(
                writes,
                "_forward_or_reply",
                (
                    "return [Send(position.next, forward)]",
                    "return [Send(position.next, forward, ordered=planted(False))]",
                ),
            ),
        ),
        options=_POWER_CUTS,
    ),
    Bug(
        name="value-read-at-the-head",
        broken="Readers read from the head, which may return an entry that is not replicated.",
        edits=(
            edit(ChainReader, "read", ("span.tail_unit", "span.head")),
            edit(ChainReader, "read_filtered", ("span.tail_unit", "span.head")),
            edit(
                reads,
                "admit_read",
                (
                    "closed_until:",
                    "closed_until and not planted():",
                ),
            ),
        ),
        options=_UNIT_OUTAGES,
    ),
    Bug(
        name="fill-answered-before-copying",
        broken="A downstream unit acknowledges a fill before it has copied the listed values.",
        edits=(
            edit(
                FillHandler,
                "_apply",
                ("if work.missing:", "if work.missing and not planted():"),
            ),
        ),
        options=_UNIT_OUTAGES,
    ),
)

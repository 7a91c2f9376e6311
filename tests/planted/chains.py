"""Planted bugs in chain replication: the head's role, fills, and when values become visible."""

from __future__ import annotations

from corfu.client import write
from corfu.client.chain_reader import ChainReader
from corfu.storage_units import fills, writes
from corfu.storage_units.fills import FillHandler
from corfu.storage_units.reads import BaseReadHandler
from corfu.storage_units.selection import Selector
from corfu.storage_units.writes import WriteHandler
from corfu.tools.lab.sim.disk_worker import DiskLatency
from corfu.tools.lab.sim.network import NetworkSettings

from .bug import LOSSY, NEVER_S, Bug, run_of
from .planting import edit

_QUIET = run_of(fault_gap_s=NEVER_S, network=LOSSY, seconds=1.5)
"""Network faults only."""

_POWER_ALONE = run_of(
    units_per_chain=1, fault_gap_s=0.15, kinds=("power_cut", "power_cut_all"), append_gap_s=0.005
)
_POWER = run_of(
    fault_gap_s=0.15,
    kinds=("power_cut", "power_cut_all"),
    append_gap_s=0.005,
    latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
)
_ABSENT = run_of(kinds=("long_absence", "cut_between_units"), fault_gap_s=0.3, network=LOSSY)

BUGS = (
    Bug(
        name="fill-starts-mid-chain",
        broken="Clients fill at the tail unit, which decides for itself.",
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
        options=_QUIET,
    ),
    Bug(
        name="range-fill-decided-at-each-unit",
        broken="A unit after the head makes junk of what it lacks, whatever the head holds.",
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
        options=_QUIET,
    ),
    Bug(
        name="junk-over-data",
        broken="A fill makes junk of an entry that the head holds.",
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
        options=_QUIET,
    ),
    Bug(
        name="junk-over-what-waits-for-fsync",
        broken="For a fill a record that waits for its fsync counts as unwritten.",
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
        options=run_of(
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
        broken="A head stores an entry where it holds junk.",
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
        options=run_of(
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
        broken="A writer takes its own entry, sent again, for another one's.",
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
        options=_QUIET,
    ),
    Bug(
        name="read-before-fsync",
        broken="A read shows a record that waits for its fsync.",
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
        options=_POWER_ALONE,
    ),
    Bug(
        name="written-before-fsync",
        broken="The tail unit says Written before its own fsync.",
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
        options=_POWER_ALONE,
    ),
    Bug(
        name="forward-before-fsync",
        broken="A unit passes an entry on before it holds it durably.",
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
        options=_POWER,
    ),
    Bug(
        name="value-read-at-the-head",
        broken="Readers ask the head, and it answers with what only it may hold.",
        edits=(
            edit(
                ChainReader,
                "read",
                (
                    "reply = await self._ask(span.tail_unit.address, message, wait_s)",
                    "reply = await self._ask(span.head.address, message, wait_s)",
                ),
            ),
            edit(ChainReader, "_read_parts", ("unit = span.tail_unit", "unit = span.head")),
            edit(
                BaseReadHandler,
                "_admit",
                (
                    "if position.next is not None:",
                    "if position.next is not None and not planted():",
                ),
            ),
        ),
        options=_ABSENT,
    ),
    Bug(
        name="fill-answered-before-copying",
        broken="A later unit answers a fill though it lacks the values that the list names.",
        edits=(
            edit(
                FillHandler,
                "_apply",
                ("if work.missing:", "if work.missing and not planted():"),
            ),
        ),
        options=_ABSENT,
    ),
)

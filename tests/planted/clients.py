"""Planted bugs in clients: settling offsets, using tokens and interpreting EMPTY."""

from __future__ import annotations

from corfu.client.appends import sender, write
from corfu.client.appends.append import Appender
from corfu.client.appends.tokens import TokenFetcher
from corfu.client.appends.write import Writer
from corfu.client.reads.read import Reader
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit

_SLOW_NETWORK = sim_options(
    clients=3,
    fault_gap_s=NEVER_S,
    network=NetworkSettings(delay_s_max=20e-3),
    ordered_share=1.0,
    append_gap_s=0.005,
)
"""A slow network, which reorders messages and keeps operations in flight for a long time."""

BUGS = (
    Bug(
        name="blind-retry",
        broken="After a timeout, a client appends again without settling the first offset.",
        edits=(
            edit(
                Writer,
                "_attempt",
                (
                    "outcome = await self._settle(entry, token)",
                    "outcome = planted(WriteOutcome.OTHER)",
                ),
            ),
        ),
        options=sim_options(kinds=("kill", "pause"), network=LOSSY),
    ),
    Bug(
        name="wrong-epoch-taken-for-an-answer",
        broken="A client treats WrongEpoch as proof that its entry will never be at the offset.",
        edits=(
            edit(
                write,
                "outcome_of_write",
                (
                    "case _:",
                    "case WrongEpoch():\n"
                    "            return planted(WriteOutcome.OTHER)\n"
                    "        case _:",
                ),
            ),
        ),
        options=sim_options(kinds=("kill",), fault_gap_s=0.15, append_gap_s=0.005, network=LOSSY),
    ),
    Bug(
        name="no-space-taken-for-an-answer",
        broken="A client treats NoSpace and Busy as proof that its entry was not written.",
        edits=(
            edit(
                write,
                "outcome_of_write",
                (
                    "case _:",
                    "case Refused(reason=Reason.NO_SPACE | Reason.BUSY):\n"
                    "            return planted(WriteOutcome.OTHER)\n"
                    "        case _:",
                ),
            ),
        ),
        options=sim_options(
            kinds=("disk_full",),
            fault_gap_s=0.2,
            append_gap_s=0.005,
            appenders=4,
            record_bytes_max=4000,
            entry_bytes_target=16_000,
            unit_journal_bytes=64 << 10,
            network=NetworkSettings(loss=0.1, delay_s_max=2e-3),
            seconds=3.0,
        ),
    ),
    Bug(
        name="packed-into-a-counted-entry",
        broken="Records are added to an entry after its token was requested.",
        edits=(
            edit(
                Appender,
                "__init__",
                (
                    "cluster.on_change = self._on_cluster_change",
                    "cluster.on_change = self._on_cluster_change\n\n"
                    "    def late(entry):\n"
                    "        calls = self._queue.take(self._settings.entry_bytes_target)\n"
                    "        if planted.when(bool(calls)):\n"
                    "            entry.calls += calls\n"
                    "            for call in calls:\n"
                    "                call.entry = entry\n"
                    "            entry._form(ids.new(), wall_us(), self._encoder.encode)\n\n"
                    "    self._sender._writer.late = late",
                ),
            ),
            edit(
                Writer,
                "append_at",
                (
                    "outcome = await self._attempt(entry, granted)",
                    "self.late(entry)\n    outcome = await self._attempt(entry, granted)",
                ),
            ),
        ),
        options=_SLOW_NETWORK,
    ),
    Bug(
        name="tokens-kept-for-later",
        broken="A client requests more tokens than it has entries, and uses them later.",
        edits=(
            edit(
                TokenFetcher,
                "_get",
                (
                    "backoff = self._cluster.backoff()",
                    "backoff = self._cluster.backoff()\n"
                    "    stock = self.__dict__.setdefault('stock', [])\n"
                    "    while stock and stock[-1].token.epoch != self._cluster.layout.epoch:\n"
                    "        self.give_back(stock.pop())\n"
                    "    if stock and len(waiters := self._still_waiting(waiters)) == 1:\n"
                    "        waiters[0][1].set_result(planted(stock.pop()))",
                ),
                ("self._new_request(len(waiters),", "self._new_request(len(waiters) + 1,"),
                (
                    "self.give_back(granted)",
                    "self.__dict__.setdefault('stock', []).append(granted)",
                ),
            ),
        ),
        options=_SLOW_NETWORK,
    ),
    Bug(
        name="not-appended-though-unsettled",
        broken="An append that times out unsettled is reported as definitely not appended.",
        edits=(
            edit(
                sender,
                "timeout_error",
                ("if entry.unsettled is None:", "if entry.unsettled is None or planted():"),
            ),
        ),
        options=sim_options(kinds=("pause", "kill"), network=LOSSY),
    ),
    Bug(
        name="cached-tail-taken-for-the-tail",
        broken="A read at or above the client's cached tail is reported as unwritten.",
        edits=(
            edit(
                Reader,
                "_try_offset",
                (
                    "tail = await self._cluster.confirmed_tail(deadline)",
                    "raise planted(UnwrittenError(offset))",
                ),
                ("if offset >= tail.tail:", "if offset:"),
            ),
        ),
        options=sim_options(clients=5, fault_gap_s=NEVER_S, read_gap_s=0.005, network=LOSSY),
    ),
    Bug(
        name="read-above-the-tail-fills",
        broken="A read at or above the tail fills an offset that has not been granted.",
        edits=(
            edit(
                Reader,
                "_try_offset",
                (
                    "if offset >= tail.tail:",
                    "if planted.when(offset >= tail.tail) and offset < tail.tail:",
                ),
            ),
        ),
        options=sim_options(clients=3, fault_gap_s=NEVER_S, read_gap_s=0.005, append_gap_s=0.2),
    ),
)

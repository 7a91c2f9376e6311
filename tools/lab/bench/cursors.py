"""`corfu bench cursors`: how much longer tokens take while groups state their cursors."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import click

from corfu.errors import CorfuError
from corfu.messages import (
    GROUP_SLOTS,
    GroupDone,
    GroupHeartbeat,
    GroupHeartbeatReply,
    MemberId,
    OpenGroup,
    RangeCursor,
    RemoveGroup,
)
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.group_client import GroupClient, expected
from corfu.types import Offset, Position

from .bench_command import (
    clients_option,
    finish,
    number_option,
    span_options,
    target_options,
    wanted_of,
)
from .benchmark import Say, measure, plan_of
from .figures import BenchResult, Meter
from .jobs import Assignment, JobKind, LogJob
from .load_commands import HOLES_STAY
from .target import Target

_STREAM = "bench.cursors"


class _Member:
    """Sole member of its own consumer group. It reads nothing but advances all its cursors."""

    def __init__(self, groups: GroupClient, runs: int) -> None:
        self._groups = groups
        self._request = groups.log.endpoint.new_request
        self._name = f"bench.{secrets.token_hex(6)}"
        self._slots = list(pairwise(GROUP_SLOTS * each // runs for each in range(runs + 1)))
        self._numbers = count(1)

    async def join(self) -> None:
        message = OpenGroup(self._request(), self._name, (_STREAM,), Position(Offset(0), 0))
        self._group = expected(await self._groups.ask(message, "open a group"), GroupDone).group
        while not (runs := (await self._say(next(self._numbers))).ranges):
            pass
        (self._whole,) = runs

    async def state_cursors(self) -> None:
        number, fence = next(self._numbers), self._whole.fence
        # Give adjacent ranges different cursors, or the leader would merge them.
        runs = (
            RangeCursor(*ends, fence, Position(Offset(number), ends[0])) for ends in self._slots
        )
        await self._say(number, cursors=tuple(runs))

    async def leave(self) -> None:
        await self._say(next(self._numbers), released=(self._whole,))
        message = RemoveGroup(self._request(), self._name, self._group)
        expected(await self._groups.ask(message, "remove a group"), GroupDone)

    async def _say(
        self,
        number: int,
        cursors: tuple[RangeCursor, ...] = (),
        released: tuple[RangeCursor, ...] = (),
    ) -> GroupHeartbeatReply:
        word = GroupHeartbeat(
            self._request(), self._name, self._group, MemberId(1), number, "corfu bench",
            cursors, released, (), leaving=bool(released),
        )  # fmt: skip
        return expected(await self._groups.ask(word, "state cursors"), GroupHeartbeatReply)


class StatingCursors(LogJob):
    """Runs `sessions` members that each commit `batch` cursors in one heartbeat per second.

    The members' heartbeats are evenly staggered.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._members: list[_Member] = []

    async def open(self) -> None:
        """Connect, create the stream, and create and join one group per member."""
        await super().open()
        await self.log.stream(_STREAM).create()
        for _ in range(self._assignment.sessions):
            member = _Member(GroupClient(self.log), self._assignment.batch)
            await member.join()
            self._members.append(member)

    def meter(self) -> Meter:
        """Return a meter that counts each cursor of a heartbeat as a record."""
        return Meter(records=self._assignment.batch)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Send each member's heartbeats until `stop` is set."""

        async def speak(member: _Member, due: float) -> None:
            while True:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), due - time.monotonic())
                if stop.is_set():
                    return
                due, begun = due + 1, time.monotonic_ns()
                try:
                    await member.state_cursors()
                    meter.samples.append(time.monotonic_ns() - begun)
                except (CorfuError, CommandError) as error:
                    meter.error(error)

        now, apart_s = time.monotonic(), 1 / len(self._members)
        await asyncio.gather(
            *(speak(one, now + n * apart_s) for n, one in enumerate(self._members))
        )

    async def close(self) -> None:
        """Leave and remove the groups, then disconnect."""
        try:
            for member in self._members:
                await member.leave()
        finally:
            await super().close()


EPILOG = f"""\
\b
Examples:
  corfu bench cursors                       10,000 cursors a second, from 100 members
  corfu bench cursors --members 250 --clients 64

Measures tokens as `corfu bench tokens` does, in turn alone and beside the members. Each member has
a group of its own and says one word a second, with its share of --cursors, all of them new. The
groups are removed afterwards; the stream {_STREAM} stays. Not for a cluster in service.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@number_option("--cursors", 40_000, 10_000, "Cursors a second that reach the leader.")
@number_option("--members", 500, 100, "Members that state them.")
@number_option("--rounds", 100, 3, "How often both are measured; the middle round is shown.")
@clients_option("Clients that ask for tokens, one request each at a time.")
@span_options
@target_options
def cursors(output: str, plot: Path | None, **given: Any) -> None:
    """Measure token latency with and without concurrent cursor commits."""
    wanted = replace(wanted_of(given), settings=(HOLES_STAY,))
    plan, runs = plan_of("cursors", given), -(-given["cursors"] // given["members"])
    if runs > GROUP_SLOTS:
        text = f"a member has at most {GROUP_SLOTS:,} cursors: take more --members"
        raise CommandError(text, Status.USAGE)

    async def work(found: Target, say: Say) -> BenchResult:
        tokens = Assignment(kind=JobKind.TOKENS, cluster=found.cluster, sessions=given["clients"])
        members = replace(tokens, kind=JobKind.CURSORS, sessions=given["members"], batch=runs)
        rounds: list[BenchResult] = []
        for _ in range(given["rounds"]):
            last = alone = await measure(plan, found, [("client", tokens)], say)
            if not alone.interrupted and not alone.errors:
                last = await measure(plan, found, [("client", tokens), ("members", members)], say)
            if last.interrupted or last.errors:
                return last
            rows = (*last.figures, replace(alone.figures[0], what="tokens alone"))
            rounds.append(replace(last, figures=rows))
        rounds.sort(key=_ratio)
        middle = rounds[len(rounds) // 2]
        ratios = {
            "p50 of tokens against alone": _ratio(middle),
            "in the best round": _ratio(rounds[0]),
            "in the worst round": _ratio(rounds[-1]),
        }
        return replace(middle, ratios=ratios)

    finish(wanted, work, output, plot)


def _ratio(round_: BenchResult) -> float:
    beside, _, alone = round_.figures
    return beside.latency.percentile(50) / max(1, alone.latency.percentile(50))

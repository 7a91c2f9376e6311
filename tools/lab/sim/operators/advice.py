"""Reads the commands that `corfu status` advises, for the simulated operators.

An operator knows which disks, machines and files are permanently lost. The status must supply the
repair.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable

from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.status import health_with_archive
from corfu.tools.lab.sim.world import World

RULES = {
    "missing-advice": "the status names the command that repairs a permanent loss",
    "unknown-advice": "the status advises only commands that the operator knows",
}

ADVICE_S = 30.0
"""Time within which the status must advise a repair.

It counts only while a replica leads, unless the repair is that of a lost majority.
"""

_POLL_S = 0.1

_REPAIRS = (
    "archive abandon",
    "archive rebuild",
    "archive retire",
    "chain abandon",
    "recover chains",
    "recover replicas",
    "sequencer replace",
)
_OTHER_COMMANDS = (
    "archive rebalance",
    "archive start",
    "maintenance end",
    "maintenance ls",
    "retention set",
    "stream drop",
)
"""Advice that needs no action, because the run has chosen that state or its fault will end it."""

_COMMAND = re.compile(r"\bcorfu ([a-z]+(?: [a-z-]+)?)((?: \d+(?:[.:]\d+)*)*)")
"""A command, and the ids or addresses that follow it."""

_QUOTED_ERROR = re.compile(r"archiver \S+ reports: ")


def advised_arguments(problems: Iterable[str], command: str) -> list[list[str]]:
    """Return the arguments of each mention of a command. Raises RuleBroken for unknown advice."""
    assert command in _REPAIRS
    found = []
    for problem in problems:
        for name, arguments in _COMMAND.findall(problem):
            if name == command:
                found.append(arguments.split())
            elif name not in _REPAIRS + _OTHER_COMMANDS and not _QUOTED_ERROR.match(problem):
                raise RuleBroken(f"unknown-advice: {problem}")
    return found


async def wait_for_advice(
    world: World,
    command: str,
    is_needed: Callable[[], bool],
    applies: Callable[[list[str]], bool] = lambda _: True,
) -> list[str] | None:
    """Return the arguments with which the status advises a command; None once it is not needed.

    `applies` evaluates the advice's condition, such as "if their disks are permanently lost".
    """
    waited_s = 0.0
    while is_needed():
        health = health_with_archive(world)
        problems = [] if health is None else list(map(str, health.problems))
        for arguments in filter(applies, advised_arguments(problems, command)):
            world.count(f"advice {command}")
            return arguments
        if waited_s > ADVICE_S:
            shown = "; ".join(problems) or "healthy"
            error = RuleBroken(f"missing-advice: corfu {command} is needed; the status is: {shown}")
            # The operator's task may be awaited only after clients that wait for the repair.
            world.fail(error)
            raise error
        await asyncio.sleep(_POLL_S)
        waited_s += _POLL_S if world.leaders() or command == "recover replicas" else 0
    return None

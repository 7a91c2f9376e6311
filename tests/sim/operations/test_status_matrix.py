"""Every kind of server and service, with every fault: the status names it, and only it.

Clients do their ordinary work meanwhile, and a fault lasts for over a minute. The culprit must be
named even if that work continues, unless `HARMLESS` has a reason, and then no work may stall for a
minute. After the repair, the status and all work must recover by themselves.
"""

import asyncio
import re
from fnmatch import fnmatchcase
from typing import NamedTuple

import pytest

from corfu.health import checks, replicas, services
from corfu.health.problems import CLUSTER
from corfu.messages import ServiceKind
from corfu.sequencer.handlers.gateway_ranking import GatewayRanking
from corfu.sequencer.leader.transfer import LeadershipTransfer

from .matrix_cluster import ROLES, MatrixCluster
from .matrix_faults import FAULTS
from .matrix_work import Work

STALL_S, RECOVERY_S = 60, 120

KINDS = ("replica", "unit", *(kind.label for kind in ServiceKind))

# The keys of the exceptions are patterns of the names of cells. Braces list alternatives.

IMPOSSIBLE = {
    "{kafka,pulsar,kinesis,mirror}-*-disk_*": "It stores everything in the log.",
    "{replica,unit,archiver,mirror,backup}-*-port_blocked": "It takes no TCP connections.",
    "unit-*-clock_*": "Its process is given no wall clock.",
}
"""The cells that are not run."""

HARMLESS = {
    "*-clock_*": "No timeout uses a wall clock.",
    "replica-*-without_archivers": "Archivers need only the leader, which hands over.",
    "unit-*-without_archivers": "Archivers can read from the chain's other units.",
    "mirror-*-without_archivers": "A mirror reads only young records of its target.",
}
"""The cells whose status may be healthy. No work may stall in them."""

CONTINUING = ("{replica,unit,archiver,kafka,pulsar}-*",)
"""The cells in which no work may stall, because the others of the kind take over.

A mirror and a backup run alone, and the Kinesis client uses one gateway.
"""

SAMPLE = "kafka-leader-receives_nothing", "backup-following-without_archivers"
"""The cells that `make test` runs."""


class Cell(NamedTuple):
    kind: str
    role: str
    fault: str

    def __str__(self):
        return "-".join(self)

    def is_in(self, exceptions):
        return any(fnmatchcase(str(self), e) for pattern in exceptions for e in expanded(pattern))


def expanded(pattern):
    first, *rest = re.split("[{}]", pattern)
    return [first + each + rest[1] for each in rest[0].split(",")] if rest else [first]


ALL_CELLS = [
    Cell(kind, role, fault) for kind in KINDS for role in ROLES.get(kind, ()) for fault in FAULTS
]
CELLS = [cell for cell in ALL_CELLS if not cell.is_in(IMPOSSIBLE)]


def names_in(problem):
    """Return the servers and services in a problem's subject. That of a link has two."""
    is_shared = problem.subject in (CLUSTER, "archive") or problem.subject.startswith("chain ")
    return [] if is_shared else problem.subject.split(" and ")


def check_blame(cell, culprit, status, work):
    stalled, found = work.stalled(STALL_S), [f"{e.subject}: {e}" for e in status.problems]
    context = f"stalled: {stalled}, problems: {found}, errors: {work.errors}"
    named = [names for names in map(names_in, status.problems) if names]
    # A server may report its own error, if that gives the culprit's address as the cause.
    others = (e for e in status.problems if f" at {culprit.split()[1]} " not in e.text)
    blamed = [names for names in map(names_in, others) if names and culprit not in names]
    assert not blamed, f"another is blamed; {context}"
    if cell.is_in([*HARMLESS, *CONTINUING]):
        assert not stalled, f"work has stalled; {context}"
    if not cell.is_in(HARMLESS):
        assert any(culprit in names for names in named), f"{culprit} is not named; {context}"


async def outlast_a_stall(work):
    """Work for a minute, and then until each step in progress has ended or has stalled."""
    work.end_pauses()
    await asyncio.sleep(STALL_S)
    waiting = set(work.stalled(0))
    while waiting := waiting.intersection(work.stalled(0)).difference(work.stalled(STALL_S)):  # noqa: ASYNC110
        await asyncio.sleep(1)


async def wait_until_healthy(cluster, work):
    """Wait until each kind of work has succeeded again, and the status has no problem."""
    began = cluster.loop.now
    while True:
        cluster.check()
        is_late = cluster.loop.now > began + RECOVERY_S
        if unproven := work.unproven(began):
            assert not is_late, f"no progress: {unproven}, errors: {work.errors}"
        else:
            if not (problems := [*map(str, (await cluster.status()).problems)]):
                return
            assert not is_late, f"still degraded: {problems}"
        work.end_pauses(unproven)
        await asyncio.sleep(1)


def run(cell, kinds):
    async def play(cluster):
        work = Work(cluster)
        await work.begin()
        await wait_until_healthy(cluster, work)
        culprit = await ROLES[cell.kind][cell.role](cluster)
        async with FAULTS[cell.fault](cluster, culprit.machine):
            await outlast_a_stall(work)
            check_blame(cell, culprit.subject, await cluster.status(), work)
        await wait_until_healthy(cluster, work)

    MatrixCluster(kinds).play(play)


def test_every_kind_has_a_role_and_every_exception_a_cell():
    assert {cell.kind for cell in CELLS} == set(KINDS)
    for pattern in (*IMPOSSIBLE, *HARMLESS, *CONTINUING, *SAMPLE):
        for each in expanded(pattern):
            assert any(cell.is_in([each]) for cell in ALL_CELLS), each


@pytest.mark.parametrize(
    "cell",
    [pytest.param(e, marks=() if e.is_in(SAMPLE) else pytest.mark.more) for e in CELLS],
    ids=str,
)
def test_status_names_the_culprit_and_recovers(cell):
    run(cell, [cell.kind])


@pytest.mark.long
@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_status_names_the_culprit_among_all_kinds(cell):
    run(cell, KINDS)


@pytest.mark.more
@pytest.mark.parametrize(
    ("check", "cell"),
    [
        (services.expected_service_problems, Cell("mirror", "running", "frozen")),
        (replicas.replica_problems, Cell("replica", "follower", "killed")),
    ],
)
def test_matrix_fails_without_a_check(monkeypatch, check, cell):
    monkeypatch.setattr(checks, "CHECKS", [each for each in checks.CHECKS if each is not check])
    with pytest.raises(AssertionError, match="is not named"):
        run(cell, [cell.kind])


@pytest.mark.more
@pytest.mark.parametrize(
    ("method", "cell", "error"),
    [
        ((GatewayRanking, "update"), Cell("kafka", "leader", "port_blocked"), "work has stalled"),
        (
            (LeadershipTransfer, "record"),
            Cell("replica", "leader", "without_archivers"),
            "another is blamed",
        ),
    ],
)
def test_matrix_fails_if_the_culprit_keeps_its_role(monkeypatch, method, cell, error):
    monkeypatch.setattr(*method, lambda *_: None)
    with pytest.raises(AssertionError, match=error):
        run(cell, [cell.kind])

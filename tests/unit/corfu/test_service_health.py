"""The ages of a service's tasks, and which unreachable addresses degrade a cluster."""

import asyncio
import resource
import select
import socket
from types import SimpleNamespace

import pytest

from corfu.client.tasks import TaskTracker
from corfu.gateway.hosting import accept_obstacle
from corfu.health.gateways import certificate_problems
from corfu.health.problems import Severity
from corfu.health.services import service_problems
from corfu.messages import (
    Reachability,
    ReplicaFindings,
    ServiceKind,
    ServiceReport,
    ServiceState,
    ServiceStatus,
    UnfinishedTask,
)
from corfu.runtime.tcp_probe import probe_tcp
from corfu.types import Address


def test_age_of_a_task_restarts_at_its_progress_unless_it_keeps_failing():
    now = 1
    tasks = TaskTracker(lambda: now)
    tasks.progressed("copy")
    now = 20
    tasks.progressed("copy")
    tasks.observe("replay", 7)
    tasks.failed("copy", "no space")
    now = 200
    tasks.progressed("copy")
    assert tasks.oldest == UnfinishedTask("copy", 180, "no space")
    tasks.succeeded("copy")
    tasks.observe("replay", 7)
    assert tasks.oldest == UnfinishedTask("replay", 180)
    tasks.observe("replay", 8)
    assert tasks.oldest == UnfinishedTask("replay", 0)
    tasks.observe("replay", None)
    assert tasks.oldest is None


def test_failure_of_a_task_that_no_longer_runs_expires():
    now = 1
    tasks = TaskTracker(lambda: now)
    assert (tasks.failed("cut", "x"), tasks.current) == (1, "")
    assert (tasks.failed("cut", "y"), tasks.current) == (2, "cut: y")
    now = 100
    assert (tasks.oldest, tasks.current) == (None, "")


def test_failing_requests_age_only_while_they_repeat():
    now = 1
    tasks = TaskTracker(lambda: now)
    tasks.request_failed("serve", "x")
    now = 14
    assert tasks.oldest == UnfinishedTask("serve", 0, "x")
    for _ in range(3):
        tasks.request_failed("serve", "y")
        now += 10
    assert tasks.oldest == UnfinishedTask("serve", 33, "y")
    now += 5
    assert tasks.oldest is None
    tasks.request_failed("serve", "z")
    assert tasks.oldest == UnfinishedTask("serve", 0, "z")


def test_gateway_has_no_room_at_its_limit_of_files_or_of_connections():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as lowest:
        used = lowest.fileno()
    assert accept_obstacle(10_000) is None
    assert "which is the limit" in accept_obstacle(used)
    resource.setrlimit(resource.RLIMIT_NOFILE, (used + 1, limits[1]))
    try:
        obstacle = accept_obstacle(10_000)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert obstacle.startswith(f"Too many open files (the limit is {used + 1:,})")


@pytest.mark.parametrize(("left_s", "severity"), [(0, Severity.DEGRADED), (1, Severity.NOTE)])
def test_certificate_degrades_the_cluster_once_it_has_expired(left_s, severity):
    findings = ReplicaFindings(certificates=(("a:1", 100 + left_s),))
    (problem,) = certificate_problems(SimpleNamespace(leader_findings=findings, unix_time=100))
    assert problem.code.severity is severity


@pytest.mark.parametrize(
    ("errors", "codes"),
    [
        ({}, []),
        ({"a1": "no reply"}, ["service_unreachable"]),
        ({"a1": "no reply", "b1": "no reply"}, ["service_unreachable"] * 2),
        ({"a2": "no reply"}, ["service_unreachable"]),
        ({"a2": "no reply", "b2": "no reply"}, ["address_elsewhere"] * 2),
        ({"a1": None}, ["address_elsewhere"]),
    ],
)
def test_listener_for_another_network_is_only_a_note(errors, codes):
    reports = [
        ServiceReport(ServiceKind.KAFKA, host, addresses=(Address(host, 1), Address(host, 2)))
        for host in "ab"
    ]
    contacts = {a: errors.get(f"{a.host}{a.port}", "") for e in reports for a in e.addresses}
    services = [ServiceStatus(each, ServiceState.RUNNING) for each in reports]
    assert [each.code.label for each in service_problems(services, contacts)] == codes


@pytest.mark.parametrize(
    ("error_at_b", "codes"),
    [("no reply", ["address_elsewhere"] * 2), ("", ["service_unreachable"])],
)
def test_gateways_that_reach_each_other_may_all_be_unreachable_from_here(error_at_b, codes):
    services = [
        ServiceStatus(
            ServiceReport(
                ServiceKind.KAFKA,
                host,
                addresses=(Address(host, 1),),
                reachability=Reachability(member, reached_indexes=(0,)),
            ),
            ServiceState.RUNNING,
        )
        for member, host in enumerate("ab", 1)
    ]
    contacts = {Address("a", 1): "no reply", Address("b", 1): error_at_b}
    problems = list(service_problems(services, contacts))
    assert [each.code.label for each in problems] == codes
    assert (problems[0].code.severity is Severity.NOTE) == bool(error_at_b)


def test_probe_distinguishes_a_listening_port_from_a_bound_one():
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        address = Address(*own.getsockname())
        assert asyncio.run(probe_tcp(address)) == "Connection refused"
        own.listen()
        assert asyncio.run(probe_tcp(address)) == ""


def test_probe_that_times_out_during_a_stall_of_its_process_finds_the_connection(monkeypatch):
    async def stalled(_loop, probe, target):
        probe.connect_ex(target)
        select.select([], [probe], [], 5)
        raise TimeoutError

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", stalled)
    with (
        socket.create_server(("127.0.0.1", 0)) as own,
        asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner,
    ):
        assert runner.run(probe_tcp(Address(*own.getsockname()))) == ""

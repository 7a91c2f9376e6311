"""The examples of event sourcing and of a state machine, as processes on default settings."""

import asyncio
import json
import random
import signal
import sys
from contextlib import ExitStack, asynccontextmanager

import pytest

import corfu
from corfu.tools.cli.local.local_cluster import Shape, open_cluster
from examples.event_sourcing import Orders
from tests.example_workloads import ObservedReplica, check_counter, check_orders, of_kind
from tests.integration.archived_cluster import WAIT_S_MAX, report_of
from tests.integration.manual.pages import blocks, started
from tests.integration.ports import cluster_base_port
from tests.integration.running import (
    ROOT,
    background,
    environment,
    program_output,
    remove_journals,
    require_no_traceback,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

FAULT_S = 2.0


class Service:
    """Three processes that run a workload of `tests.example_workloads`."""

    def __init__(self, cluster, workload, stack):
        self._cluster, self._workload, self._stack = cluster, workload, stack
        self._file = cluster.folder / "observations"
        self._file.touch()
        self.processes = [self._start(number) for number in range(3)]

    def _start(self, number):
        argv = sys.executable, "-m", "tests.example_workloads", self._workload, number, self._file
        output, env = self._cluster.folder / "service.log", environment(self._cluster)
        return self._stack.enter_context(background(argv, output, env=env, cwd=ROOT))

    def restart(self, number):
        self.processes[number].kill()
        self.processes[number] = self._start(number)

    def _read(self):
        if any(each.poll() not in (None, -signal.SIGKILL) for each in self.processes):
            pytest.fail((self._cluster.folder / "service.log").read_text()[-4000:])
        return self._file.read_text()

    def observations(self):
        return [json.loads(line) for line in self._read().split("\n")[:-1]]

    def count(self, kind):
        return self._read().count(f'["{kind}"')

    async def progress(self, kind, count=3):
        """Wait for more observations of a kind, and return the last."""
        wanted = self.count(kind) + count
        await until(lambda: self.count(kind) >= wanted, seconds=WAIT_S_MAX)
        return of_kind(self.observations(), kind)[-1]


@asynccontextmanager
async def default_cluster(folder):
    """Run the servers of `corfu dev`, and yield them with a connection."""
    cluster = open_cluster(folder, lambda _: Shape(base_port=cluster_base_port(9)), ())
    try:
        cluster.add_archivers(1)
        await cluster.start()
        await cluster.serving()
        async with corfu.connect(cluster.cluster, timeout=WAIT_S_MAX) as log:
            await report_of(log, lambda report: report.archivers)
            yield cluster, log
    finally:
        await cluster.stop()
        cluster.close()
        remove_journals(folder)
    require_no_traceback(folder)


async def inject_faults(cluster, log, service, kind):
    """Kill and freeze the sequencer's leader, a unit and the archiver, each with a process."""
    faults = [(role, kills) for role in ("sequencer", "storage", "archiver") for kills in (0, 1)]
    for role, kills in random.sample(faults, len(faults)):
        await log.tail()
        servers = [each for each in cluster.processes if each.program.role == role]
        leaders = [each for each in servers if each.program.address == log.archive.cluster.leader]
        server, number = random.choice(leaders or servers), random.randrange(3)
        sys.stderr.write(f"{'kill' if kills else 'freeze'} {server.program.name} and {number}\n")
        server.signal(signal.SIGKILL if kills else signal.SIGSTOP)
        service.processes[number].send_signal(signal.SIGKILL if kills else signal.SIGSTOP)
        await asyncio.sleep(FAULT_S)
        if kills:
            await server.ended()
            await cluster.restart(server)
            service.restart(number)
        else:
            server.resume()
            service.processes[number].send_signal(signal.SIGCONT)
        await service.progress(kind, 6)


async def test_orders_are_paid_once_while_processes_and_servers_fail(tmp_path):
    async with default_cluster(tmp_path / "log") as (cluster, log):
        await (orders := Orders(log)).open()
        with ExitStack() as stack:
            service = Service(cluster, "orders", stack)
            await service.progress("erased", 1)
            await inject_faults(cluster, log, service, "payment")
            await service.progress("erased")
        rows = await check_orders(log, service.observations())
        async with asyncio.TaskGroup() as tasks:
            for name in ("rebuilt", "unpaid"):
                projecting = tasks.create_task(orders.project(name))
                await until(log.table(name).items, rows.__eq__, WAIT_S_MAX)
                projecting.cancel()


async def freeze_leader_before_its_append(service):
    """Resume it once its successor has added to the total, and a snapshot has trimmed the log."""
    while not service.count("paused"):
        leader = (await service.progress("added", 1))[-1]
        service.processes[int(leader[0])].send_signal(signal.SIGUSR1)
        await service.progress("added")
    await service.progress("added")
    await service.progress("snapshot")
    for process in service.processes:
        process.send_signal(signal.SIGCONT)
    await until(lambda: service.count("resumed"), seconds=WAIT_S_MAX)


async def test_counter_is_linearizable_and_fenced_while_processes_and_servers_fail(tmp_path):
    async with default_cluster(tmp_path / "log") as (cluster, log):
        with ExitStack() as stack:
            service = Service(cluster, "counter", stack)
            service.restart(int((await service.progress("added"))[-1][0]))
            await service.progress("added")
            await inject_faults(cluster, log, service, "added")
            await freeze_leader_before_its_append(service)
            await service.progress("read", 20)
        observations = service.observations()
        replica = ObservedReplica(log, observations.append)
        assert (await replica.read()).term >= 3
        check_counter(observations)
        with pytest.raises(corfu.TrimmedError):
            await anext(replica.commands.scan(0))


async def test_programs_and_snippets_of_the_guides_run_as_written(shared_cluster, tmp_path):
    printed = program_output(shared_cluster, sys.executable, ROOT / "examples/event_sourcing.py")
    assert printed == "payment-1 True\npayment-1 True\npayment-2 False\n"
    async with corfu.connect(shared_cluster.cluster) as log:
        for page in ("python/event-sourcing.md", "python/state-machines.md"):
            await started(blocks(page, "python")[0], {"log": log})
    argv, output = (sys.executable, ROOT / "examples/state_machine.py"), tmp_path / "output"
    with background(argv, output, env=environment(shared_cluster)):
        await until(output.read_text, lambda text: "total=8" in text)

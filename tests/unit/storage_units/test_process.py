"""The identity file, formatting, and the process over simulated ports."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec.structs import replace

from corfu.errors import CorfuError, CorruptionError
from corfu.messages import (
    Probe,
    Probed,
    Reason,
    Refused,
    TrimTo,
    Write,
    Written,
)
from corfu.storage_units.process import format_unit
from corfu.storage_units.storage.identity import (
    FolderError,
    UnitRemovedError,
    read_identity,
    write_identity,
)
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.types import Address, ClusterId, Epoch, Offset, State, SyncMode
from tests.unit.storage_units.process_bench import (
    ONE,
    OWN,
    SETTINGS,
    Machine,
    close_loops,
    formatted,
)
from tests.unit.storage_units.unit_bench import (
    CLUSTER,
    LEADER,
    entry_id,
)

_close_loops = pytest.fixture(autouse=True)(close_loops)


async def _append(machine: Machine, count: int) -> None:
    for number in range(count):
        fields = Epoch(1), number, entry_id(number + 1), count, bytes(3000)
        while isinstance(
            reply := await machine.ask(Write(machine.new_request(), *fields)), Refused
        ):
            assert reply.reason is Reason.BUSY, "it may only wait for a journal file"
            await machine.replica.sleep(0.005)
        assert isinstance(reply, Written)


def test_index_files_keep_up_with_appends_and_trims() -> None:
    machine, count = Machine(formatted()), 400

    def files(prefix: str) -> int:
        return sum(name.startswith(prefix) for name in machine.disk.names())

    async def serve() -> None:
        machine.process.start()
        await machine.epoch()
        await _append(machine, count)
        await machine.replica.sleep(0.5)
        assert files("index-") >= files("journal-") - 2 >= 80
        await machine.ask(TrimTo(machine.new_request(), OWN.id, OWN.incarnation, count, count))
        await machine.replica.sleep(1.5)
        assert files("index-") <= 1
        machine.process.kill()
        machine.worker.stop()

    machine.loop.run(serve())


def test_clean_stop_waits_for_background_work_before_it_syncs_the_folder() -> None:
    """A file that is renamed between the listing and its sync would make the stop fail."""
    machine = Machine(formatted(SyncMode.OS))

    async def serve() -> None:
        machine.process.start()
        await machine.epoch(replace(ONE, sync=SyncMode.OS))
        await _append(machine, 12)
        machine.worker.latency = DiskLatency(sync_s_min=60, sync_s_max=60)
        await machine.replica.sleep(1)
        await machine.process.drain()
        names = sorted(machine.disk.names())
        await machine.replica.sleep(1000)
        assert sorted(machine.disk.names()) == names

    machine.loop.run(serve())
    assert read_identity(machine.disk).clean


def test_process_serves_registers_and_keeps_what_it_acknowledged() -> None:
    disk = formatted()
    machine = Machine(disk)

    async def serve() -> None:
        machine.process.start()
        await machine.epoch()
        message = Write(
            machine.new_request(), Epoch(1), Offset(0), entry_id(1), Offset(9), b"hello"
        )
        assert isinstance(await machine.ask(message), Written)
        await machine.replica.sleep(1.0)
        machine.process.kill()
        machine.worker.stop()

    machine.loop.run(serve())
    assert machine.fake.registered == [OWN]
    disk.power_cut(random.Random(3))
    again = Machine(disk)

    async def check() -> None:
        again.process.start()
        probe = Probe(again.new_request(), OWN.id, OWN.incarnation, Offset(0), Offset(0), Offset(0))
        probed = await again.ask(probe)
        assert isinstance(probed, Probed)
        assert (probed.local_tail, probed.restarted) == (1, True)
        await again.process.drain()

    again.loop.run(check())


def test_idle_process_runs_housekeeping_less_often(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(formatted())
    checks: list[float] = []
    free_bytes = machine.disk.free_bytes

    def check() -> int:
        checks.append(machine.loop.now)
        return free_bytes()

    monkeypatch.setattr(machine.disk, "free_bytes", check)

    async def serve() -> None:
        machine.process.start()
        await machine.epoch()
        await machine.replica.sleep(3.0)
        checks.clear()
        await machine.replica.sleep(5.0)
        assert 1 <= len(checks) <= 2
        checks.clear()
        for offset in range(50):
            entry = machine.new_request(), Epoch(1), Offset(offset), entry_id(offset), Offset(99)
            await machine.ask(Write(*entry, b"hello"))
            await machine.replica.sleep(0.1)
        assert len(checks) >= 15
        machine.process.kill()
        machine.worker.stop()

    machine.loop.run(serve())


def test_process_warns_if_its_address_differs_from_the_layout() -> None:
    machine = Machine(formatted())
    machine.fake.differs = True

    async def serve() -> None:
        machine.process.start()
        await machine.replica.sleep(1.0)
        machine.process.kill()

    machine.loop.run(serve())
    assert len(machine.lines) == 1
    assert "--advertise" in machine.lines[0]


def test_unprobed_process_advertises_its_source_address() -> None:
    """The unit listens on 0.0.0.0, so the only address that it knows is the layout's."""
    disk = formatted()
    machine = Machine(disk)

    async def join() -> None:
        machine.process.start()
        await machine.epoch()
        await machine.process.drain()

    machine.loop.run(join())
    moved = Machine(disk, host="10.7.7.7")
    moved.fake.member = False

    async def serve() -> None:
        moved.process.start()
        await moved.replica.sleep(20.0)
        advertised = {unit.address for unit in moved.fake.registered}
        assert advertised == {OWN.address, Address("10.7.7.7", OWN.address.port)}
        (warning,) = [line for line in moved.lines if "no replica has reached this unit" in line]
        assert "--advertise" in warning
        moved.process.kill()
        moved.worker.stop()

    moved.loop.run(serve())


def test_process_dropped_from_the_layout_becomes_a_new_incarnation() -> None:
    disk = formatted()
    machine = Machine(disk)

    async def serve() -> None:
        machine.process.start()
        await machine.epoch()
        for number in range(3):
            token = (machine.new_request(), Epoch(1), Offset(number))
            written = await machine.ask(Write(*token, entry_id(1 + number), Offset(9), b"hello"))
            assert isinstance(written, Written)
        # The unit is no longer probed, which makes it register again.
        machine.fake.left, machine.fake.bound = True, Offset(2)
        await machine.replica.sleep(5.0)

    machine.loop.run(serve())
    machine.worker.stop()
    assert machine.failures == []
    (renewed,) = machine.new_identities
    assert renewed.incarnation != OWN.incarnation
    assert [(e.incarnation, e.bound) for e in renewed.earlier] == [(OWN.incarnation, 2)]
    again = Machine(disk)

    async def check() -> None:
        again.process.start()
        store = again.process.core.store
        held = [store.state(Offset(number)) for number in range(3)]
        assert held == [State.DATA, State.DATA, State.EMPTY]
        await again.process.drain()

    again.loop.run(check())


def test_process_registers_with_the_replicas_listed_in_a_reply() -> None:
    """All but one of the replicas that the unit was started with may have been replaced."""
    machine = Machine(formatted())
    asked: list[Address] = []
    other = Address("10.0.0.99", 9700)
    machine.fake.member = False
    machine.fake.replicas = (other, LEADER)

    async def main() -> None:
        machine.network.endpoint(other).listen(lambda data, sender: asked.append(sender))
        machine.process.start()
        await asyncio.sleep(3)

    machine.loop.run(main())
    assert machine.fake.registered
    assert OWN.address in asked


def test_process_that_left_without_a_bound_fails_with_a_remedy() -> None:
    machine = Machine(formatted())
    machine.fake.left = True

    async def serve() -> None:
        machine.process.start()
        await machine.replica.sleep(2.0)

    machine.loop.run(serve())
    (error,) = machine.failures
    assert isinstance(error, UnitRemovedError)
    assert "keep it for corfu recover salvage" in str(error)
    assert machine.new_identities == []


def test_identity_round_trip_and_errors() -> None:
    disk = formatted()
    identity = read_identity(disk)
    assert (identity.cluster, identity.unit) == (CLUSTER, OWN.id)
    assert identity.incarnation == OWN.incarnation
    write_identity(disk, replace(identity, boot_id="b", clean=False))
    assert read_identity(disk).boot_id == "b"
    for at in range(disk.size("identity")):
        disk.flip("identity", at, 0)
        with pytest.raises(CorfuError):
            read_identity(disk)
        disk.flip("identity", at, 0)


def test_folder_never_formatted_is_refused() -> None:
    with pytest.raises(FolderError, match="formatted"):
        read_identity(SimDisk())


def test_formatted_folder_is_not_formatted_again() -> None:
    disk = formatted()
    with pytest.raises(FolderError):
        format_unit(
            disk,
            cluster=CLUSTER,
            unit=OWN.id,
            incarnation=OWN.incarnation,
            sync=SyncMode.ALWAYS,
            settings=SETTINGS,
        )


def test_journal_of_another_cluster_is_refused() -> None:
    disk = formatted()
    write_identity(disk, replace(read_identity(disk), cluster=ClusterId(b"stranger")))
    with pytest.raises(CorruptionError, match="cluster"):
        Machine(disk).process.start()


def test_each_step_of_an_index_file_gets_its_own_turn_of_the_event_loop(monkeypatch):
    machine, times = Machine(formatted()), []

    async def serve():
        machine.process.start()
        await machine.epoch()
        files = machine.process.core.store.files
        step = files.index_step

        def timed_step():
            if has_more := step():
                times.append(machine.loop.time())
            return has_more

        monkeypatch.setattr(files, "index_step", timed_step)
        for offset in range(5):
            await machine.ask(
                Write(machine.new_request(), 1, offset, entry_id(offset + 1), 9, bytes(4000))
            )
        await machine.replica.sleep(2)
        assert files.indexed
        await machine.process.drain()

    machine.loop.run(serve())
    assert len(set(times)) == len(times) >= 3

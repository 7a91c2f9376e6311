"""The folders that mirrors, a damaged archive, recoveries and failed servers have left continue.

`8c6af613_disasters.py` and `833f009a_disasters.py` in `released/` have written them.
"""

import contextlib

import pytest
from msgspec.structs import replace

import corfu.sync
from corfu.cluster.skips import skip_end
from corfu.runtime.disk import FileDisk
from corfu.sequencer.handlers.maintenance import MaintenanceWindows
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.deployment.deploy_restore import restore_in, restore_with
from tests.integration.releases import on_free_ports, read_replica, unpacked
from tests.integration.running import DEADLINE_S, dev, eventually, json_of
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def stored(tmp_path):
    return unpacked("8c6af613_disasters", tmp_path) / "disasters"


@contextlib.contextmanager
def opened(folder, *options):
    with (
        dev(on_free_ports(folder), *options) as running,
        corfu.sync.connect(running.cluster, timeout=DEADLINE_S) as log,
    ):
        yield running, log


def data_of(log, stream):
    return [each.data for each in log.stream(stream).scan()]


def test_standby_is_promoted_with_every_kind_of_consumer(stored):
    with opened(stored / "standby", "--kafka-port", "0") as (running, log):
        promoted = json_of(running, "mirror", "promote", "main", "--yes")["promoted"]
        assert {each["name"]: each["problem"] for each in promoted} == {
            # The mirror was started after the group's first records had been evicted.
            "seller": "it may repeat records, because the mirror was reading the source's archive",
            "printer.queue": "",
            "audit (Kafka)": "",
            "courier (Pulsar, post.eu.parcels)": "",
        }
        stats = log.queue_stats("printer")
        assert (stats.waiting, stats.dead) == (2, 2)
        assert log.table("totals").get("sold") == b"3"
        policy = json_of(running, "retention", "show", "--stream", "users")
        assert policy["max_compaction_lag_s"] == 7 * 86_400


@pytest.mark.parametrize("name", ["west", "east"], ids=["failover", "failback"])
def test_group_processes_each_record_once(stored, name):
    def copy(tx, record):
        tx.append("pongs", record.data)
        if record.data == b"late":
            member.stop()

    with opened(stored / name) as (running, log):
        if name == "east":
            json_of(running, "mirror", "promote", "west", "--yes")
        pings = data_of(log, "pings")
        assert 0 < len(data_of(log, "pongs")) < len(pings) - 1
        with log.group("counter", streams=["pings"], idle_timeout=DEADLINE_S) as member:
            member.process(copy)
        assert sorted(data_of(log, "pongs")) == sorted(pings)


def test_abandoned_file_is_lost_only_to_its_stream(stored):
    with opened(stored / "abandoned") as (_, log):
        with pytest.raises(corfu.LostError):
            data_of(log, "lost")
        assert data_of(log, "kept") == [b"kept"]


def test_backup_has_its_gap_and_opens_from_the_bootstrap(stored, monkeypatch):
    monkeypatch.chdir(stored)
    (gap,) = json_of(None, "backup", "show", "backup")["gaps"]
    assert (gap["stream"], gap["deleted"]) == ("scratch", True)
    source = restore_in((stored / "bootstrap.json").read_text())
    assert source.allows_open
    assert source.archive_digest is not None
    ends = []

    async def work(restorer):
        ends.append(restorer.plan.end)

    with pytest.raises(CommandError, match="run corfu deploy init again"):
        restore_with(source, work, is_open=True)
    restore_with(replace(source, first_offset=skip_end(source.end, 0.0)), work, is_open=True)
    assert ends == [source.end]


def test_recovered_cluster_keeps_vacancies_lost_offsets_and_maintenance(stored):
    windows = MaintenanceWindows()
    # A running replica would drop the window once it has expired.
    with contextlib.closing(FileDisk(stored / "recovered" / "sequencer-1")) as disk:
        assert windows.load(disk, began=0)
    assert list(windows.expiries) == [2]
    with opened(stored / "recovered") as (running, log):
        log.append(b"new")
        with pytest.raises(corfu.LostError):
            list(log.scan())
        records = [each.data for each in log.scan(on_lost="skip")]
        assert records == [b"before", b"flushed", b"after", b"new"]
        # The replica's counters are unavailable until the membership list has its new port.
        eventually(
            lambda: run_corfu("status", cluster=running).stdout,
            lambda report: b"was removed by a recovery" in report,
        )


def test_cluster_that_lost_a_chain_a_unit_and_an_archiver_opens_whole(tmp_path):
    folder = unpacked("833f009a_disasters", tmp_path) / "disasters" / "outage"
    commands = {type(each).__name__ for each in read_replica(folder / "sequencer-1")[2]}
    assert commands >= {"ActivateWithBounds", "CloseLiveChains", "ForgetServers"}
    with opened(folder) as (_, log):
        log.stream("numbers").append("16")
        assert data_of(log, "numbers") == [b"%d" % number for number in range(17)]

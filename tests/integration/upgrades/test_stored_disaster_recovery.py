"""Stored folders of mirrors, a backup and a recovered cluster open, and their consumers continue.

A cluster ran round 0 of the disaster drill. Its queue `work` had a replayed letter, a dead letter,
a waiting job and a cancelled one. `standby` is its mirror, `promoted` is that mirror after the
promotion, and `failback` is the first cluster as a mirror of `promoted`.
"""

import contextlib

import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient
from msgspec.structs import replace

import corfu.sync
from corfu.cluster.empty_ranges import EMPTY_RANGES_CELL, decode_empty_ranges
from corfu.cluster.skips import skip_end
from corfu.runtime.disk import FileDisk
from corfu.sequencer.handlers.maintenance import MaintenanceWindows
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.deployment.deploy_restore import restore_in, restore_with
from tests.integration.gateways import kafka_login
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev, eventually, free_shape, json_of
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def stored(tmp_path):
    return unpacked("6af0bc2b", tmp_path)


@contextlib.contextmanager
def opened(folder, *options):
    with dev(folder, "--kafka-port", "0", *options) as running:
        key = running.key_file("admin")
        with corfu.sync.connect(running.cluster, key=key, timeout=DEADLINE_S) as log:
            yield running, log


def pending(log, group, stream):
    """Return the records that a group has not processed yet."""
    found, last = [], log.stream(stream).append(b"last")

    def handle(tx, record):
        found.append(record.data)
        if record.position == last:
            member.stop()

    with log.group(group, streams=[stream], idle_timeout=DEADLINE_S) as member:
        member.process(handle)
    return found[:-1]


def check_consumers(log):
    assert pending(log, "seller", "carts") == [b"b-0"]
    assert log.table("totals").get("sold") == b"1"
    work, mailer = log.queue_stats("work"), log.queue_stats("mailer")
    assert (work.waiting, work.dead, mailer.waiting, mailer.delayed) == (1, 1, 1, 1)
    assert log.replay_dead_letters("work") == 1


@pytest.mark.parametrize(("name", "mirror"), [("standby", "east"), ("failback", "west")])
def test_stored_mirror_is_promoted_with_all_consumers(stored, name, mirror):
    with opened(on_free_ports(stored / name)) as (running, log):
        promoted = running.as_admin(f"mirror promote {mirror} --yes")["promoted"]
        native = "billing", "seller", "mailer.queue", "work.queue"
        expected = dict.fromkeys((*native, "audit (Kafka)", "courier (Pulsar, parcels)"), "")
        assert {each["name"]: each["problem"] for each in promoted} == expected
        check_consumers(log)


def test_stored_promotion_abandoned_file_and_refused_topic_still_apply(stored):
    with opened(on_free_ports(stored / "promoted")) as (running, log):
        check_consumers(log)
        # The record after "pending" has a done row of its own, because its slot has changed.
        assert pending(log, "copy.counter", "copy.pings") == [b"pending"]
        with pytest.raises(corfu.LostError):
            list(log.stream("abandoned").scan())
        assert [each.data for each in log.stream("late").scan()] == [b"copied"]
        with AdminClient(kafka_login(running.kafka, "admin", running.secret("admin"))) as admin:
            new, refused = (admin.list_topics(n, DEADLINE_S).topics[n] for n in ("new", "refused"))
        assert (new.error, refused.error.code()) == (None, KafkaError.UNKNOWN_TOPIC_OR_PART)


async def test_stored_empty_range_begins_after_the_last_deleted_record(stored):
    with dev(on_free_ports(stored / "failback")) as running:
        async with corfu.connect(running.cluster, key=running.key_file("admin")) as log:
            cells = await log.directory.cells(log.internals.deadline(DEADLINE_S))
            ranges = decode_empty_ranges(cells.get(EMPTY_RANGES_CELL))
    (gap,) = json_of(None, "backup", "show", stored / "backup")["gaps"]
    assert gap["start"] + 1 in [each.start for each in ranges.values()]


def test_stored_backup_has_its_gap_and_restores_rights(stored):
    (gap,) = json_of(None, "backup", "show", stored / "backup")["gaps"]
    assert (gap["stream"], gap["deleted"]) == ("scratch", True)
    options = *free_shape(), "--require-keys", "--restore", str(stored / "backup")
    with opened(stored / "restored", *options) as (running, log):
        assert pending(log, "seller", "carts") == [b"b-0"]
        running.create_key("tenant", "ads")
        assert running.as_admin("key show ads")["quotas"]["partitions"] == 5


def test_stored_bootstrap_opens_its_backup_without_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("85c4d69f", tmp_path))
    source, ends = restore_in((tmp_path / "bootstrap.json").read_text()), []

    async def work(restorer):
        ends.append(restorer.plan.end)

    with pytest.raises(CommandError, match="run corfu deploy init again"):
        restore_with(source, work, is_open=True)
    restore_with(replace(source, first_offset=skip_end(source.end, 0.0)), work, is_open=True)
    # Only the version that wrote the digest must build an archive that matches it.
    assert (ends, source.archive_digest) == ([2051], "d229a25dcc47a161")


def test_stored_recovery_keeps_vacancies_lost_offsets_and_maintenance(stored):
    """The cluster lost two replicas and then its units' power. Unit 2 is in maintenance."""
    windows = MaintenanceWindows()
    # A running replica would drop the window, which has expired.
    with contextlib.closing(FileDisk(stored / "recovered" / "sequencer-1")) as disk:
        assert windows.load(disk, began=0)
    assert list(windows.expiries) == [2]
    with (
        dev(on_free_ports(stored / "recovered")) as running,
        corfu.sync.connect(running.cluster, timeout=DEADLINE_S) as log,
    ):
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

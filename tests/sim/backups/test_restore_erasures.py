"""A restore serves no record whose erasure the backup has seen, wherever it ends."""

import asyncio

import pytest

from corfu.cluster.features import ClusterFeature
from corfu.errors import UnavailableError
from corfu.places import LATEST
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.backup.files import read_image
from corfu.tools.backup.restore import Restorer
from corfu.tools.cli.lifecycle.deletion_progress import warn_of_backup
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.erasure import SECRET, purge, write_both
from tests.sim.backup import Restored, Source, ignore
from tests.sim.kafka_transactions import started
from tests.sim.mirrors import data_of

pytestmark = [
    pytest.mark.more,
    pytest.mark.rule("erased-stays-erased"),
    pytest.mark.rule("erased-before-admitted"),
]


@pytest.mark.parametrize("archive", ["off", "on", "evicted"])
def test_restore_to_any_point_lacks_the_erased_records_and_then_their_bytes(archive):
    async def write(source):
        log = await (source.log() if archive == "off" else source.archive_on(hot_s=3600))
        await write_both(log)
        await log.table("users").put("ann", SECRET)
        if archive == "evicted":
            await source.run_archive(log)
        ends = [(await source.back_up()).end]
        if archive == "off":
            log = await source.archive_on(hot_s=3600)
        await log.table("users").erase_key("ann")
        source.archivers[0].kill()
        with pytest.raises(UnavailableError, match="the erasure is stored"):
            await log.stream("a").erase_key("ann", timeout=2)
        source.archivers[0].start()
        await log.stream("b").append(b"moves the tail")
        ends.append((await source.back_up()).end)
        await log.stream("b").append(b"moves the tail")
        await purge(log)
        await source.back_up()
        return [*ends, None]

    async def check(restored):
        log = await restored.log()
        await log.stream("a").append(b"later", key="ann")
        assert await data_of(log, "a") == [b"kept", b"later"]
        assert await log.table("users").items() == []
        await purge(log)
        for host in (*restored.units, *restored.archivers):
            assert not any(SECRET in data for data in host.disk.copy().files.values())

    source = Source()
    for end in source.play(write):
        Restored(source, offset=end).play(check)


def test_restore_that_undoes_a_trim_lacks_only_the_record_that_was_erased_afterwards():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await write_both(log)
        end = (await source.back_up()).end
        await log.stream("b").append(b"moves the tail")
        await log.trim(LATEST, timeout=60)
        await log.stream("a").erase_key("ann", timeout=60)
        await source.back_up()
        return end

    async def check(restored):
        assert await data_of(await restored.log(), "a") == [b"kept"]

    source = Source()
    Restored(source, offset=source.play(write)).play(check)


@pytest.mark.parametrize("is_finished", [False, True])
def test_restored_cluster_admits_no_client_before_it_has_erased(is_finished):
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await write_both(log)
        end = (await source.back_up()).end
        await log.stream("b").append(b"moves the tail")
        if is_finished:
            await log.stream("a").erase_key("ann")
        else:
            source.archivers[0].kill()
            with pytest.raises(UnavailableError, match="the erasure is stored"):
                await log.stream("a").erase_key("ann", timeout=2)
        await source.back_up()
        return end

    async def check(restored):
        with pytest.raises(UnavailableError, match="admits no client until"):
            await restored.client()[0].open(timeout=10)
        restored.archivers[0].start()
        assert await data_of(await restored.log(), "a") == [b"kept"]

    source = Source()
    restored = Restored(source, offset=source.play(write))
    restored.start()
    restored.archivers[0].kill()
    restored.loop.run(check(restored))
    restored.loop.close()


@pytest.mark.parametrize("case", ["seen", "unseen", "extended", "damaged"])
def test_restore_repeats_or_reports_an_erasure_from_before_the_upgrade(case):
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await write_both(log)
        end = (await source.back_up()).end
        await log.stream("b").append(b"moves the tail")
        if case != "unseen":
            source.archivers[0].kill()
            with pytest.raises(UnavailableError, match="the erasure is stored"):
                await log.stream("a").erase_key("ann", timeout=2)
        between = await source.back_up()
        if case == "extended":
            await log.stream("a").append(SECRET, key="ann")
            with pytest.raises(UnavailableError, match="the erasure is stored"):
                await log.stream("a").erase_key("ann", timeout=2)
        if case == "unseen":
            await log.stream("a").erase_key("ann", timeout=60)
        else:
            source.archivers[0].start()
            await purge(log)
        newest = await read_image(source.store, (await source.back_up()).image)
        assert not newest.is_enabled(ClusterFeature.RELEASE_0_7)
        if case == "damaged":
            del source.store.objects[between.image.name]
        return end

    async def check(restored):
        restorer = Restorer(restored.store, restored.plan, restored.first_offset, ignore)
        assert await restorer.has_unknown_erasures() is (case != "seen")
        if case in ("seen", "extended"):
            assert await data_of(await restored.log(), "a") == [b"kept"]

    source = Source(sequencer=SequencerSettings(enable_all_features=False))
    Restored(source, offset=source.play(write)).play(check)


def test_restore_with_gateways_erases_the_records_of_a_kafka_transaction():
    async def write(source):
        log, producer = await source.archive_on(hot_s=3600), await started(source)
        await producer.write_rows(0, [(b"ann", SECRET, (), 0), (b"bob", b"kept", (), 0)])
        await producer.end(commits=True)
        await asyncio.sleep(1)
        end = (await source.back_up()).end
        await log.stream(TOPIC).erase_key("ann", timeout=60)
        await log.append(b"moves the tail")
        await source.back_up()
        return end

    async def check(restored):
        assert await data_of(await restored.log(), TOPIC) == [b"kept"]

    source = Source(gateways=1)
    Restored(source, offset=source.play(write)).play(check)


def test_commands_warn_of_a_backup_that_any_replica_knows(capsys):
    async def check(source):
        log = await source.log()
        await write_both(log)
        assert not await warn_of_backup(log)
        assert not capsys.readouterr().err
        await source.back_up()
        source.replicas[0].kill()
        assert await warn_of_backup(log)
        assert "corfu backup --keep" in capsys.readouterr().err
        source.replicas[0].start()

    Source(replicas=3).play(check)

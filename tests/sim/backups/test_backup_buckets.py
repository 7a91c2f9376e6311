"""What a backup asks of its store: deletions, listings, and writes that take effect late."""

import pytest

from corfu.archiver.stores.store import StoreError
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.backup.files import is_listed_kind
from corfu.tools.backup.newest_series import marker_name
from tests.sim.backup import Source, ignore
from tests.sim.harness import as_test

backup_test = as_test(lambda test_body: Source(archivers=0).play(test_body))


async def points_of(source):
    catalog = await read_catalog(source.store)
    assert await verify(source.store, catalog, ignore) == []
    return list(catalog.points())


@backup_test
async def test_store_that_refuses_deletions_gets_every_point_and_is_asked_once(source):
    refused = []

    async def refuse(name):
        refused.append(name)
        raise StoreError("AccessDenied")

    source.store.delete, writer = refuse, await source.writer()
    assert [await writer.add_point() for _ in range(6)] == await points_of(source)
    assert (len(refused), len(source.warnings)) == (1, 1)
    assert writer.cleanup_error is not None


@pytest.mark.more
@backup_test
async def test_later_points_of_a_series_list_only_its_indexes(source):
    log, sizes, listed = await source.log(), source.store.sizes, []

    async def recorded(prefix, **options):
        listed.extend(await sizes(prefix))
        return await sizes(prefix, **options)

    await log.append(b"x")
    writer = await source.writer()
    await writer.add_point()
    source.store.sizes = recorded
    for add_point in (writer.add_point, writer.add_point, source.back_up, source.back_up):
        await log.append(b"x")
        await add_point()
    assert listed
    assert not any(map(is_listed_kind, listed))
    assert [point.end for point in await points_of(source)] == [1, 2, 3, 4, 5]


@backup_test
async def test_series_without_a_marker_is_continued(source):
    points = [await source.back_up(series_s=0) for _ in range(3)]
    source.store.objects[marker_name(1)] = source.store.objects.pop(marker_name(3))
    assert [*points, await source.back_up()] == await points_of(source)


@backup_test
async def test_series_is_continued_although_the_next_one_has_left_its_marker(source):
    points = [await source.back_up()]
    source.store.objects[marker_name(2)] = b""
    writer = await source.writer()
    points += [await writer.add_point() for _ in range(3)]
    assert [*points, await source.back_up()] == await points_of(source)


@pytest.mark.more
@pytest.mark.parametrize("series_s", [0, 3600])
@backup_test
async def test_second_backup_is_noticed_and_its_point_is_kept(source, series_s):
    writer = await source.writer()
    points = [await writer.add_point(), await source.back_up(series_s=series_s)]
    with pytest.raises(StoreError, match="another program"):
        await writer.add_point()
    assert [*points, await writer.add_point()] == await points_of(source)


@pytest.mark.more
@backup_test
async def test_index_that_is_stored_late_hides_no_later_point(source):
    log, objects = await source.log(), source.store.objects
    await source.back_up()
    for _ in range(4):
        await source.back_up()
        name = max(name for name in objects if name.endswith(".index"))
        late = objects.pop(name)
        await log.append(b"x")
        point = await source.back_up()
        objects[name] = late
        assert (await points_of(source))[-1] == point

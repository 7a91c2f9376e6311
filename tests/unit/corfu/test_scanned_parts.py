"""Looking ahead in a scan changes neither its lists nor its errors."""

import pytest

from corfu.api.backend import STRICT
from corfu.errors import ConflictError, OldReplicaError, UnavailableError
from corfu.formats.value import Value
from corfu.scans.scanned_parts import ScannedParts
from corfu.types import State


async def started(*ranges, error=None, size=1):
    """Return a scan of these ranges whose first list was yielded, and its remaining lists."""

    async def scan():
        for offsets in ranges:
            yield [Value(offset, State.DATA, (b"",), size) for offset in offsets]
        if error is not None:
            raise error

    scanned = ScannedParts(lambda _rules: scan(), STRICT)
    lists = scanned.lists()
    await anext(lists)
    return scanned, lists


async def offsets_of(lists):
    return [[value.offset for value in values] async for values in lists]


@pytest.mark.parametrize(
    ("parts", "tail", "taken"),
    [([1, 2, 3, 4], 9, [1, 2, 3, 4]), ([1, 2, 5], 9, [1, 2]), ([1, 2, 3, 4], 4, [1, 2, 3])],
    ids=["consecutive", "another writer's offset", "the tail"],
)
async def test_scan_advances_only_to_granted_parts(parts, tail, taken):
    scanned, lists = await started([0, 1], [2, 3], [], [4, 5], [6])
    assert sorted(await scanned.take(parts, tail)) == taken
    assert await offsets_of(lists) == [[2, 3], [], [4, 5], [6]]


async def test_held_lists_are_bounded():
    scanned, lists = await started(*[[offset] for offset in range(100)], size=1 << 20)
    assert len(await scanned.take(range(1, 100), 100)) == 20
    assert len(await offsets_of(lists)) == 99


@pytest.mark.parametrize("error", [ConflictError("malformed"), OldReplicaError("too old")])
async def test_error_of_the_scan_follows_the_lists_before_it(error):
    scanned, lists = await started([0], [1], error=error)
    assert list(await scanned.take([1, 2], 9)) == [1]
    assert [value.offset for value in await anext(lists)] == [1]
    with pytest.raises(type(error)):
        await anext(lists)


async def test_timeout_of_the_scan_is_raised_at_once():
    scanned, lists = await started([0], error=UnavailableError("no answer"))
    with pytest.raises(UnavailableError):
        await scanned.take([1], 9)
    await lists.aclose()

"""What a client keeps of what it has read, and what it must not give any more."""

from __future__ import annotations

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.client.reads.cache import ValueCache
from corfu.errors import TrimmedError, UsageError
from corfu.formats.value import Value
from corfu.types import Offset, Position, State
from tests.unit.corfu.client_world import FakeCluster, filled_cluster, run

NO_MARK = Offset(0)


def value(offset: int, size: int = 1000, state: State = State.DATA) -> Value:
    return Value(Offset(offset), state, (bytes(size),) if state is State.DATA else (), size)


def held(cache: ValueCache, mark: int = 0) -> list[int]:
    return sorted(cache.get_range(range(100), Offset(mark)))


def test_cache_is_bounded_and_drops_what_was_not_looked_at_for_longest() -> None:
    cache = ValueCache(6000)
    for offset in range(4):
        cache.put(value(offset), NO_MARK)
    assert cache.get(Offset(0), NO_MARK) is not None
    cache.put(value(4), NO_MARK)
    assert held(cache) == [0, 2, 3, 4]
    assert cache.bytes <= 6000
    cache.put(value(5, 7000), NO_MARK)
    assert held(cache) == [0, 2, 3, 4]


def test_cache_of_no_bytes_keeps_nothing() -> None:
    cache = ValueCache(0)
    cache.put(value(1), NO_MARK)
    assert held(cache) == []


@pytest.mark.rule("final-values-kept")
def test_cache_keeps_only_final_values_of_the_log() -> None:
    cache = ValueCache(1 << 20)
    for offset, state in enumerate(State):
        cache.put(value(offset, state=state), NO_MARK)
    assert held(cache) == [State.DATA, State.JUNK]


@pytest.mark.rule("final-values-kept")
def test_cache_below_a_mark_gives_nothing_and_takes_nothing() -> None:
    cache = ValueCache(1 << 20)
    for offset in range(10):
        cache.put(value(offset), NO_MARK)
    before = cache.bytes
    assert cache.get(Offset(3), Offset(4)) is None
    assert held(cache, 4) == [4, 5, 6, 7, 8, 9]
    assert cache.bytes == before * 6 // 10
    # A mark that comes late, and lower, brings nothing back.
    cache.put(value(2), Offset(1))
    assert cache.get(Offset(2), Offset(1)) is None


@pytest.mark.rule("final-values-kept")
def test_records_that_another_client_has_trimmed_are_not_read_again() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        assert len([record async for record in log.scan(0)]) == 40
        assert (await log.read(Position(Offset(9), 0))).data == b"9"
        cluster.trim_mark = 10
        with pytest.raises(TrimmedError):
            await log.read(9)
        cluster.trim_mark = 20
        with pytest.raises(TrimmedError):
            [record async for record in log.scan(15, 18)]

    run(test, filled_cluster(40))


@pytest.mark.parametrize("wrong", [-1, 1.5, True])
def test_connect_with_a_wrong_cache_size_is_a_usage_error(wrong: int) -> None:
    with pytest.raises(UsageError, match="cache_bytes"):
        corfu.connect("127.0.0.1:1", cache_bytes=wrong)

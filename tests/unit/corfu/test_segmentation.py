"""Batching of datagrams for UDP segmentation offload (GSO)."""

from __future__ import annotations

import errno
import socket

from hypothesis import given
from hypothesis import strategies as st

from corfu.runtime.segmentation import (
    GSO_BYTES_MAX,
    GSO_DATAGRAMS_MAX,
    gso_batches,
    supports_gso,
)
from corfu.types import Address

A, B = Address("127.0.0.1", 1), Address("127.0.0.1", 2)


def shapes(datagrams, suspended=()):
    batches = gso_batches([(bytes(length), to) for length, to in datagrams], suspended)
    return [(batch.to, batch.segment, batch.datagrams) for batch in batches]


def test_batch_has_equal_lengths_and_may_end_with_a_shorter_datagram() -> None:
    datagrams = [(900, A), (900, A), (2, A), (2, A), (900, B), (900, A)]
    assert shapes(datagrams) == [(A, 900, 3), (A, 0, 1), (B, 0, 1), (A, 0, 1)]


def test_longer_datagram_starts_a_new_batch() -> None:
    assert shapes([(600, A), (900, A)]) == [(A, 0, 1)] * 2


def test_small_datagrams_and_those_to_a_suspended_peer_are_not_batched() -> None:
    assert shapes([(512, A)] * 2) == [(A, 0, 1)] * 2
    assert shapes([(900, A)] * 2 + [(900, B)] * 2, {A}) == [(A, 0, 1), (A, 0, 1), (B, 900, 2)]


def test_batch_respects_the_limits_of_one_system_call() -> None:
    many = list(gso_batches([(bytes(600), A)] * 150, ()))
    assert [batch.datagrams for batch in many] == [64, 64, 22]
    large = list(gso_batches([(bytes(30_000), A)] * 5, ()))
    assert [len(batch.data) for batch in large] == [60_000, 60_000, 30_000]


@given(
    st.lists(
        st.tuples(
            st.sampled_from([0, 1, 2, 2, 1200, 1200, 30_000]).map(bytes), st.sampled_from([A, B])
        ),
        max_size=200,
    )
)
def test_splitting_the_batches_restores_the_datagrams_in_order(
    datagrams: list[tuple[bytes, Address]],
) -> None:
    again: list[tuple[bytes, Address]] = []
    for batch in gso_batches(datagrams, ()):
        assert len(batch.data) <= max(GSO_BYTES_MAX, 30_000)
        assert batch.datagrams <= GSO_DATAGRAMS_MAX
        step = batch.segment or max(1, len(batch.data))
        payloads = [batch.data[at : at + step] for at in range(0, len(batch.data), step)] or [b""]
        assert len(payloads) == batch.datagrams
        again += [(piece, batch.to) for piece in payloads]
    assert again == datagrams


class Options:
    """Fake socket that may accept UDP_SEGMENT, and may store its value."""

    def __init__(self, *, knows: bool, keeps: bool) -> None:
        self.knows, self.keeps = knows, keeps
        self.value = 0

    def setsockopt(self, level: int, option: int, value: int, /) -> None:
        if not self.knows:
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")
        if self.keeps:
            self.value = value

    def getsockopt(self, level: int, option: int, /) -> int:
        return self.value


def test_gso_is_supported_only_if_the_option_can_be_read_back() -> None:
    assert not supports_gso(Options(knows=False, keeps=False))
    assert not supports_gso(Options(knows=True, keeps=False))
    good = Options(knows=True, keeps=True)
    assert supports_gso(good)
    assert good.value == 0
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as stream:
        assert not supports_gso(stream)

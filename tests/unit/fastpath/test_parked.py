"""Parked reads: the Rust and Python implementations agree."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.messages import Read
from corfu.storage_units.memory import ParkedRead, ParkedReads
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

NUMBERS = st.integers(0, 9)
CALLS = st.tuples(
    st.sampled_from(["put", "put", "drop", "overlapping", "due", "all"]), NUMBERS, NUMBERS
)


def parked(number: int, length: int) -> ParkedRead:
    request = RequestId(Incarnation(b"client-incarnati"), number)
    end = Offset(number + length)
    message = Read(request, Epoch(1), Offset(number), end, 2**32 - 1, length)
    return ParkedRead(message, Address("10.0.9.1", 5000), length / 8)


@given(calls=st.lists(CALLS, max_size=40))
def test_parked_reads_are_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, int, int]]
) -> None:
    tables = ParkedReads(), fast_path.ParkedReads()
    for call, number, length in calls:
        found = []
        for table in tables:
            if call in ("put", "drop"):
                # A retransmitted read replaces the original.
                table.drop(parked(number, length).message.request)
            if call == "put":
                table.put(parked(number, length))
            elif call == "overlapping":
                found.append(table.overlapping(Offset(number), Offset(number + length)))
            elif call == "due":
                found.append(table.take_due(length / 8))
            elif call == "all":
                found.append(table.take_all())
        assert len(tables[0]) == len(tables[1])
        assert tables[0].deadline == tables[1].deadline
        if found:
            assert found[0] == found[1]
            assert all(type(each) is ParkedRead for each in found[1])

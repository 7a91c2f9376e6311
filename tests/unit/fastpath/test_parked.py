"""Parked reads: the Rust and Python implementations agree."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.messages import Read
from corfu.storage_units.storage.parked_reads import ParkedRead, ParkedReads
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

NUMBERS = st.integers(0, 9)
NAMES = ["put", "put", "drop", "wake", "wake_requests", "expire", "sleep"]
CALLS = st.tuples(st.sampled_from(NAMES), NUMBERS, NUMBERS)


def parked(number: int, length: int) -> ParkedRead:
    request = RequestId(Incarnation(b"client-incarnati"), number)
    end = Offset(number + length)
    message = Read(request, Epoch(1), Offset(number), end, 2**32 - 1, length)
    return ParkedRead(message, Address("10.0.9.1", 5000), length / 8)


@given(calls=st.lists(CALLS, max_size=40))
def test_parked_reads_are_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, int, int]]
) -> None:
    both = ParkedReads(), fast_path.ParkedReads()
    for call, number, length in calls:
        request = parked(number, length).message.request
        arguments = {
            "put": (parked(number, length),),
            "drop": (request,),
            "wake": (number, number + length + 1),
            "wake_requests": ([request, request._replace(sequence=length)],),
            "expire": (length / 8, number // 2),
            "sleep": (),
        }[call]
        python, fast = (
            (getattr(each, call)(*arguments), len(each), each.deadline, each.first_woken())
            for each in both
        )
        assert python == fast
        assert both[0].has_woken == both[1].has_woken == (fast[-1] is not None)
        assert fast[-1] is None or type(fast[-1][0]) is ParkedRead

"""Frames: the Rust decoder accepts and drops the same ones as the Python decoder."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.codec import Frame, decode_untrusted, encode_frame
from corfu.formats.schema import INTEGER_MAX
from corfu.types import ClusterId, Epoch, Incarnation, Offset, RequestId

U64 = st.integers(0, INTEGER_MAX)


@st.composite
def frames(draw: st.DrawFn) -> bytes:
    payload = draw(st.binary(max_size=40))
    count = draw(st.integers(0, 3))
    total = len(payload) + (0 if count == 1 else draw(st.integers(0, 9)))
    request = RequestId(Incarnation(draw(st.binary(min_size=16, max_size=16))), draw(U64))
    head = (draw(st.integers(0, 255)), draw(st.integers(0, 0xFFFF)), draw(st.integers(0, 2)), count)
    cluster = ClusterId(draw(st.binary(min_size=8, max_size=8)))
    where = (Epoch(draw(U64)), Offset(draw(U64)))
    return encode_frame(Frame(*head, total, cluster, request, *where, payload))


@given(
    sent=st.lists(frames(), max_size=4),
    cut=st.integers(0, 60),
    flip=st.none() | st.tuples(st.integers(0, 400), st.integers(1, 255)),
)
def test_frames_are_the_same_in_both(
    fast_path: ModuleType, sent: list[bytes], cut: int, flip: tuple[int, int] | None
) -> None:
    datagram = bytearray(b"".join(sent))
    if flip is not None and flip[0] < len(datagram):
        datagram[flip[0]] ^= flip[1]
    elif cut > 50:
        del datagram[cut:]
    expected, fault = decode_untrusted(bytes(datagram))
    found = fast_path.decode_untrusted(bytes(datagram))
    assert found == (
        [(*each[:6], *each.request, *each[7:9], bytes(each.payload)) for each in expected],
        fault,
    )

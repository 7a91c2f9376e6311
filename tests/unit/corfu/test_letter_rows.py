"""The stored rows about a queue's dead letters."""

import pytest

from corfu.errors import WireError
from corfu.queues.letter_rows import LetterRows
from corfu.types import Position

RANGE_KEY = bytes.fromhex("4c 0000000000000009 00000002 cdcaab6871dacb34")
STORED = {
    b"Ddead": b"1",
    b"L": b"q jobs east.jobs",
    RANGE_KEY: bytes.fromhex("0000000000000005 00000001") + b"dead",
}


def test_stored_rows_are_decoded_and_extended():
    rows = LetterRows("east.q", ["east.jobs"], STORED)
    assert (rows.streams, rows.origins["q", "jobs"]) == (["dead"], "east.jobs")
    first, end = Position(0, 0), Position(20, 0)
    assert rows.unreplayed("dead", first, end) == [(first, (5, 1)), ((9, 2), end)]
    assert rows.mark_replayed("dead", [(first, Position(5, 1))]) == {RANGE_KEY: bytes(12) + b"dead"}


@pytest.mark.parametrize(
    "row", [{b"L": b"q"}, {b"L1": bytes(20)}, {RANGE_KEY: b""}, {b"D\xff": b"1"}]
)
def test_invalid_row_is_reported(row):
    with pytest.raises(WireError, match="is invalid"):
        LetterRows("q", ["jobs"], row)

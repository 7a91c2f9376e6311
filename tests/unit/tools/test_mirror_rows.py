"""Stored samples of a mirror's rows and position lists, which every later version must read."""

import pytest

from corfu.messages import KEEP_FOREVER, PolicyOwner
from corfu.queues.state import Unfinished
from corfu.stream_records import StreamRecord
from corfu.tools.mirror.kafka_groups import KafkaPositions
from corfu.tools.mirror.positions import ListedCommit
from corfu.tools.mirror.queues import MirroredQueue, decode_queues
from corfu.tools.mirror.state import (
    MirroredStream,
    MirrorOptions,
    MirrorSpec,
    MirrorState,
    SharedHistory,
    UncopiedRecords,
    decode_options,
    decode_state,
    decode_stream,
)
from corfu.transactional.processing import decode_done_rows
from corfu.types import Position

AT, LATER = Position(5, 1), Position(9, 0)
HISTORY = SharedHistory("east", True, AT, LATER, AT, 12, (3,), 1)
STATE = MirrorState("ab", MirrorSpec(("e.a",), (), "", "e."), 9, LATER, history=HISTORY)
OPTIONS = MirrorOptions(True, True, False, AT)
STREAM = MirroredStream(2, PolicyOwner.ADMIN, KEEP_FOREVER, None, AT, 4, UncopiedRecords(1, AT, AT))
QUEUES = {("e.a", b"\0\1s"): MirroredQueue([(0, 1024, LATER)], {AT: Unfinished(1.5, 2, 1 << 70)})}
KAFKA = KafkaPositions({("g", "e.a"): {3: (AT, "note")}}, {})

ROWS = {
    b"state": bytes.fromhex(
        "8ca6736f75726365a26162a47370656384a773747265616d7391a3652e61a667726f75707390a67072656669"
        "78a0ad736f757263655f707265666978a2652ea573696e636509a6637572736f72920900ac6c69737465645f"
        "756e74696c920000ac6361756768745f75705f6174cb0000000000000000ad69735f696e5f686973746f7279"
        "c2ab70726f6d6f7465645f6174c0ae66697273745f6d616e696665737400a87265766973696f6e00b0646966"
        "666572656e6365735f66726f6dc0a7686973746f727989a66d6972726f72a465617374ab69735f6661696c62"
        "61636bc3af6f726967696e616c735f756e74696c920501a5756e74696c920900ad64697665726765645f6672"
        "6f6d920501ab7461726765745f7461696c0cac7374616c655f67726f7570739103aa67656e65726174696f6e"
        "01b06172655f7461626c65735f657175616cc2"
    ),
    b"options": bytes.fromhex(
        "84a8706f6c6963696573c3a964656c6574696f6e73c3ac6b61666b615f67726f757073c2aa65786163745f66"
        "726f6d920501"
    ),
    b"stream:\x91\xa3e.a": bytes.fromhex(
        "87a2696402a56f776e657201a6706f6c69637987a8696e686572697473c2a674696d655f7300aa73697a655f"
        "627974657300a8636f6d7061637473c2ac746f6d6273746f6e65735f7300a96c61675f735f6d696e00a96c61"
        "675f735f6d617800ab7265706c61636561626c65c0b56b656570735f706172746974696f6e735f66726f6d92"
        "0501aa706172746974696f6e7304a8756e636f7069656483a5636f756e7401a56669727374920501a46c6173"
        "74920501"
    ),
    b"cursor:\x92\xa3e.a\xc4\x03\x00\x01s": bytes.fromhex("919300cd0400920900"),
    b"parked:\x93\xa3e.a\xc4\x03\x00\x01s\x92\x05\x01": bytes.fromhex(
        "93cb3ff800000000000002b2343030303030303030303030303030303030"
    ),
    b"kafka:\x92\xa1g\xa3e.a": bytes.fromhex("810392920501a46e6f7465"),
}


def test_stored_rows_are_decoded():
    assert decode_state(ROWS[b"state"]) == STATE
    assert decode_options(ROWS, STATE) == OPTIONS
    assert decode_stream(ROWS, "e.a") == STREAM
    assert decode_queues(ROWS) == QUEUES
    assert KAFKA.rows(LATER).items() <= ROWS.items()


@pytest.mark.parametrize(
    ("stored", "pair"),
    [
        ("929200009193050101", (AT, (20, 2), None)),
        ("9492000091930501019192019207089193090001", (AT, LATER, (7, 8))),
    ],
)
def test_position_list_is_decoded_with_and_without_its_optional_fields(stored, pair):
    record = StreamRecord("", Position(20, 3), bytes.fromhex(stored))
    assert ListedCommit.decode(record).pairs == [pair]


def test_done_table_has_slots_and_single_records():
    stored = bytes.fromhex("000000000000000500000001")
    assert decode_done_rows({b"\0\7": stored, b"S": b"1", b"S" + stored: b"1"}) == ({7: AT}, {AT})

"""Output formats of `corfu read`, and the round trip of frames through `corfu append`."""

from __future__ import annotations

import base64
import json
import unicodedata
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corfu.errors import UsageError
from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.streams import StreamRecord
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.data.record_formats import frame, record_format, template, unescape
from corfu.tools.cli.data.record_json import json_objects, python_json_objects
from corfu.tools.cli.data.splitting import split_frames
from corfu.types import Offset, Position, Record

AT = 1_000_000_000.25
RECORD = Record(Position(Offset(17), 3), "é\n".encode(), time=AT)


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        (r"%o %t %s\n", "17 2001-09-09T01:46:40.250000Z é\n\n"),
        (r"%p,%i,%S,%T\0", "17.3,3,3,1000000000250\0"),
        (r"100%% \\ %s", "100% \\ é\n"),
        ("", ""),
    ],
)
def test_template_prints_its_fields(text: str, printed: str) -> None:
    assert template(text)(RECORD, AT) == printed.encode()


@pytest.mark.parametrize("text", ["%x", "%", r"\q", "\\"])
def test_template_with_an_unknown_field_or_escape_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        template(text)


def test_delimiter_may_be_any_characters() -> None:
    assert unescape(r"\0") == b"\0"
    assert record_format("text", None, r"--\n").write([RECORD]) == RECORD.data + b"--\n"


def test_json_has_position_time_and_data_as_text_or_in_base64() -> None:
    result = json.loads(record_format("jsonl", None, "").write([RECORD]))
    assert result == {
        "position": "17.3",
        "offset": 17,
        "index": 3,
        "time": "2001-09-09T01:46:40.250000Z",
        "data": "é\n",
    }
    binary = Record(RECORD.position, b"\xff", time=AT)
    result = json.loads(record_format("json", None, "").write([binary]))
    assert result["base64"] == "/w=="
    assert "data" not in result


def _field(name, data, binary_name="base64"):
    try:
        return {name: None if data is None else data.decode()}
    except UnicodeDecodeError:
        return {binary_name: base64.b64encode(data).decode()}


def _dumped(record):
    time = f"{datetime.fromtimestamp(record.time, UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
    fields = {"position": str(record.position), **record.position._asdict(), "time": time}
    if isinstance(record, StreamRecord):
        headers = [{"name": name, **_field("value", value)} for name, value in record.headers]
        key = _field("key", record.key, "key_base64")
        fields |= {"stream": record.stream, **key, "slot": record.slot, "headers": headers}
    text = json.dumps(fields | _field("data", record.data), ensure_ascii=False)
    return text.replace("\x7f", r"\u007f").replace("\u2028", r"\u2028").encode()


_TEXT = st.sampled_from(["", "a", 'é"\\/', "\n\t\0\x1f\x7f", "\u2028😀"])
_BYTES = st.binary(max_size=4) | _TEXT.map(str.encode)
_TIMES = st.just(AT) | st.floats(-6e10, 2e11)
_HEADERS = st.lists(st.tuples(_TEXT, st.none() | _BYTES), max_size=2).map(tuple)
_PLACE = st.just(RECORD.position)
_RECORDS = st.builds(Record, _PLACE, _BYTES, time=_TIMES) | st.builds(
    StreamRecord, st.just("a.b"), _PLACE, *[st.none() | _BYTES] * 2, _HEADERS, _TIMES
)


@given(st.lists(_RECORDS, min_size=1, max_size=4))
def test_json_is_byte_for_byte_that_of_the_json_module(records):
    expected = [_dumped(record) for record in records]
    assert record_format("jsonl", None, "").write(records) == b"\n".join(expected) + b"\n"
    assert record_format("json", None, "").write(records) == b",\n".join(expected)


@pytest.mark.parametrize("encode", [json_objects, python_json_objects])
@pytest.mark.parametrize("end", [0x80, 0x2100])
def test_json_escapes_every_control_character(encode, end):
    bidi_classes = ["LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"]
    characters = [chr(number) for number in range(end)]
    controls = {"\u061c", "\u200e", "\u200f"} | {
        each
        for each in characters
        if unicodedata.category(each) in ("Cc", "Zl", "Zp")
        or unicodedata.bidirectional(each) in bidi_classes
    }
    text = "".join(characters)
    data = text.encode()
    record = StreamRecord("a", RECORD.position, data, data, ((text, data),), AT)
    printed = encode([record], b"\n").decode()
    assert set(text) - set(printed) == controls & set(text)
    found = json.loads(printed)
    assert [found["data"], found["key"], *found["headers"][0].values()] == [text] * 4


@given(st.lists(st.binary(max_size=50)), st.integers(1, 30))
def test_frames_round_trip_for_any_chunk_size(records: list[bytes], size: int) -> None:
    whole = b"".join(frame(Record(RECORD.position, data), AT) for data in records)
    chunks = [whole[at : at + size] for at in range(0, len(whole), size)]
    assert [each for group in split_frames(iter(chunks)) for each in group] == records


def test_invalid_frames_are_rejected_after_the_valid_ones() -> None:
    good = frame(Record(RECORD.position, b"a"), AT)
    for bad, text in (
        ((RECORD_BYTES_MAX + 1).to_bytes(4, "big"), "record 2 would have"),
        (good[:-1], "ends within record 2"),
    ):
        groups = split_frames(iter([good + bad]))
        assert next(groups) == [b"a"]
        with pytest.raises(CommandError, match=text):
            next(groups)


def test_record_of_a_stream_is_printed_with_its_key_and_headers() -> None:
    headers = (("a", b"1"), ("a", None), ("b", b"\xff"))
    record = StreamRecord("clicks", RECORD.position, None, b"\xff", headers, AT, 7)
    write = template("%n|%k|%K|%h|%s|%S", of_streams=True)
    assert write(record, AT) == b"clicks|\xff|1|a=1,a,b=\xff||-1"
    assert json.loads(record_format("jsonl", None, "").write([record])) == {
        "position": "17.3",
        "offset": 17,
        "index": 3,
        "time": "2001-09-09T01:46:40.250000Z",
        "stream": "clicks",
        "key_base64": "/w==",
        "slot": 7,
        "headers": [
            {"name": "a", "value": "1"},
            {"name": "a", "value": None},
            {"name": "b", "base64": "/w=="},
        ],
        "data": None,
    }
    assert frame(record, AT) == bytes(4)
    with pytest.raises(UsageError, match="add --stream"):
        template("%k")


@pytest.mark.parametrize(
    ("options", "printed"),
    [
        (("text", None, r"\0", None), b"\\x1b\\xff\xc3\xa9\t\0"),
        (("text", None, r"\r", b"\0"), b"\\u202e\0\\x1b\\xff\xc3\xa9\t\r"),
        (("text", "\x1b[1m%k %K %h", "", None), b"\x1b[1m\\u202e 3 \\x07=\\x0d"),
        (("frames", None, "", None), b"\\x00\\x00\\x00\\x05\\x1b\\xff\xc3\xa9\t"),
    ],
)
def test_terminal_gets_escaped_records_and_the_exact_separators(options, printed) -> None:
    record = StreamRecord(
        "s", RECORD.position, b"\x1b\xff\xc3\xa9\t", "\u202e".encode(), (("\a", b"\r"),)
    )
    *given, separator = options
    form = record_format(
        *given, of_streams=True, key_separator=separator, terminal_encoding="utf-8"
    )
    assert form.write([record]) == printed


@pytest.mark.parametrize(("text", "separator"), [(None, None), (None, b" "), (r"%k %h %s\n", None)])
def test_record_is_one_line_on_a_terminal_and_exact_in_a_pipe(text, separator) -> None:
    record = StreamRecord("s", RECORD.position, b"a\nb", b"c\nd", (("e\nf", b"g\nh"),))
    shown, piped = (
        record_format(
            "text", text, r"\n", of_streams=True, key_separator=separator, terminal_encoding=each
        ).write([record])
        for each in ("utf-8", None)
    )
    assert shown.count(b"\n") == 1
    assert shown.replace(rb"\x0a", b"\n") == piped

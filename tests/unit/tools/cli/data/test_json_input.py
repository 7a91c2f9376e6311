"""The input of `corfu append --jsonl` and `--key-field`."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from corfu import Position, StreamRecord
from corfu.places import time_us
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.data.json_input import InputRecord, parse_json_lines, parse_keyed_objects
from corfu.tools.cli.data.record_formats import record_format

VALUES = st.none() | st.binary(max_size=8) | st.text(max_size=8).map(str.encode)


def _parse(*lines, stream=None, headers=(), report=pytest.fail):
    batches = parse_json_lines(iter([list(lines)]), stream, headers, report)
    return [record for batch in batches for record in batch]


@settings(max_examples=40)
@given(
    VALUES,
    VALUES,
    st.lists(st.tuples(st.text(max_size=4), VALUES), max_size=3).map(tuple),
    st.integers(-(2**52), 2**52) | st.just(-62_000_000_000 * 10**6),
)
def test_printed_record_is_parsed_exactly(data, key, headers, microseconds):
    record = StreamRecord("s", Position(4, 2), data, key, headers, microseconds / 1e6, 7)
    (found,) = _parse(record_format("jsonl", None, "").write([record]).removesuffix(b"\n"))
    assert (found.stream, found.data, found.key, found.headers) == ("s", data, key, headers)
    assert time_us(found.time) == time_us(record.time)


def test_options_replace_the_stream_and_add_headers():
    line = b'{"stream": "a", "data": "x", "headers": {"h": "1"}, "time": 1.5}'
    assert _parse(b" \r", line, stream="b", headers=(("i", b"2"),)) == [
        InputRecord("b", b"x", None, (("h", b"1"), ("i", b"2")), 1.5)
    ]


def test_time_of_records_without_a_stream_gives_one_note():
    said, line = [], b'{"data": "x", "time": 1}'
    assert len(_parse(line, line, report=said.append)) == 2
    assert len(said) == 1


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"plain text", "omit --jsonl"),
        (b'{"user": 9}', "unknown field `user`"),
        (b"{}", 'neither "data" nor "base64"'),
        (b'{"data": {"a": 1}}', "Expected `str"),
        (b'{"data": "\xff"}', "omit --jsonl"),
        (b'{"data": "\\ud800"}', "omit --jsonl"),
        (b'{"base64": "?"}', "base64"),
        (b'{"data": "", "base64": ""}', "cannot be combined"),
        (b'{"data": "", "key": "k"}', "use --stream"),
        (b'{"data": null}', "use --stream"),
        (b'{"data": "", "stream": "a b"}', "'a b'"),
        (b'{"data": "", "time": "2026-05-01T12:00"}', "no time zone"),
        (b'{"data": "", "time": "01/02/2026"}', "is not a time"),
        (b'{"data": "", "time": 1777000000000}', "Unix seconds"),
    ],
)
def test_invalid_line_is_named_after_the_earlier_records(line, problem):
    batches = parse_json_lines(iter([[b'{"data": "a"}', b"", line]]), None, (), pytest.fail)
    assert next(batches) == [InputRecord(None, b"a")]
    with pytest.raises(CommandError, match=f"^line 3: .*{problem}") as refused:
        next(batches)
    assert refused.value.status is Status.USAGE


@pytest.mark.parametrize(
    ("value", "key"),
    [(b'"Zo\\u00eb"', "Zoë".encode()), (b"-7", b"-7"), (b"9" * 30, b"9" * 30), (b'""', b"")],
)
def test_key_field_gives_the_key_of_an_unchanged_line(value, key):
    line = b'{"data": {"user": 1}, "user" : %b }' % value
    batches = parse_keyed_objects(iter([[line + b"\r", b"\r"]]), "user", "s", (("h", b"1"),))
    assert list(batches) == [[InputRecord("s", line, key, (("h", b"1"),))]]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b'{"User": "a"}', r"no field 'user', only \['User'\]"),
        (b'{"user": null}', "is 'null', but a key must be a string or an integer"),
        (b'{"user": 1.0}', "must be a string or an integer"),
        (b'{"user": "\xff"}', "one JSON object per line"),
        (b'[{"user": "a"}]', "one JSON object per line"),
        (b"{", "one JSON object per line"),
        (b'{"user": 2}\r{"user": 3}', "not with CR alone"),
    ],
)
def test_object_without_a_usable_key_is_named_after_the_earlier_ones(line, problem):
    found = []
    with pytest.raises(CommandError, match=f"line 3: .*{problem}"):
        found += parse_keyed_objects(iter([[b'{"user": 1}', b"", line]]), "user", "s", ())
    assert found == [[InputRecord("s", b'{"user": 1}', b"1")]]

"""The input of `corfu append` as editors save it, and the lines that it would misread."""

from __future__ import annotations

import pytest

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.data.keyed_lines import check_keyed_lines
from corfu.tools.cli.data.splitting import split
from corfu.tools.cli.data.text_input import check_delimiter, decode_text, plain_text, warn_of_bom

LINES = ["user-9,mug", "", "日本,a\rb \U0001f600", "last"]


def _read(content, size):
    """Return the lines and messages of an input that arrives in chunks of `size` bytes."""
    said = []
    chunks = (content[at : at + size] for at in range(0, len(content), size))
    text = plain_text(chunks, said.append)
    return [line for batch in split(text) for line in batch], said


@pytest.mark.parametrize("ending", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16-LE", "UTF-16-BE", "UTF-32-LE", "UTF-32-BE"])
def test_text_with_a_bom_gives_its_lines_in_utf8(encoding, ending):
    for end in ("", ending):
        for size in (1, 2, 3, 11, 1000):
            found, said = _read(("\ufeff" + ending.join(LINES) + end).encode(encoding), size)
            assert found == [line.encode() for line in LINES]
            assert [each.split(":")[0] for each in said] == ["note"] * len(ending)


@pytest.mark.parametrize(
    "content", [b"", b"\xef", b"a\r", b"a\nb\r", b"a\n\xff\xfe\n\0", b"\xff\xfe\x00\xd8\n\x00"]
)
def test_other_input_is_stored_unchanged_without_a_message(content):
    assert _read(content, 100) == (content.split(b"\n") if content else [], [])


@pytest.mark.parametrize("size", [1, 100])
def test_crlf_after_a_first_line_with_lf_is_stored_with_one_warning(size):
    found, (said,) = _read(b"a\nb\r\nc\r\n", size)
    assert found == [b"a", b"b\r", b"c\r"]
    assert said.startswith("warning: the first line ends with LF")


@pytest.mark.parametrize("encoding", ["UTF-16LE", "UTF-16BE"])
def test_utf16_without_a_bom_gives_a_warning_with_the_remedy(encoding):
    assert f"iconv -f {encoding}" in _read("one\ntwo\n".encode(encoding), 100)[1][0]


@pytest.mark.parametrize("rest", [b"\x00\xdc", b"x"])
def test_invalid_utf16_names_its_line_after_the_earlier_ones(rest):
    text = decode_text(iter(["a\n".encode("UTF-16"), b"b\0\n\0" + rest]), lambda _: None)
    found = []
    with pytest.raises(CommandError, match="line 3 is not valid UTF-16-LE"):
        found += text
    assert b"".join(found) == b"a\nb\n"


def test_complete_line_is_available_before_more_input():
    def chunks():
        yield b"\xef\xbb\xbfa\r\n"
        pytest.fail("the reader waited for more input")

    ignore = [].append
    text = plain_text(chunks(), ignore)
    batches = check_keyed_lines(split(check_delimiter(text, b"\n", ignore)), b",")
    assert next(batches) == [b"a"]


def test_bom_before_an_explicit_delimiter_is_kept_with_a_warning():
    said = []
    assert b"".join(warn_of_bom(iter([b"\xef", b"\xbb\xbfa"]), said.append)) == b"\xef\xbb\xbfa"
    assert "byte order mark of UTF-8" in said[0]


@pytest.mark.parametrize(
    ("line", "separator", "problem"),
    [
        (b'"a,b",c', b",", "has a quoted key"),
        (b'"a";"b"', b";", "has a quoted key"),
        (b'"first half', b"\t", "has a quoted key"),
        (b'"a"\t"b"', b"\t", "has a quoted key"),
        (b'"a"\t3.50', b"\t", "has a quoted key"),
        ("\ufeffa,1".encode(), b",", "begins with a byte order mark"),
        ("üser;1".encode("cp1252"), b";", "has a key that is not UTF-8"),
        (b'a,"b ""c"", d",e,"first, half', b",", "ends within a quoted cell"),
        (b'a\t"', b"\t", "ends within a quoted cell"),
        (b"a;mug;12,50", b",", "has ';' in its key"),
        (b";;;", b";", "has only empty cells"),
        (b"sep=;", b";", "declares the separator"),
        (b"a:1\rb:2", b":", "has a carriage return"),
        ("a,1".encode("UTF-16LE"), b",", "has a NUL byte"),
    ],
)
def test_keyed_line_that_would_be_misread_is_named_after_the_earlier_ones(line, separator, problem):
    good, found = b"k" + separator + b"v", []
    with pytest.raises(CommandError, match=f"line 3 {problem}"):
        found += check_keyed_lines(iter([[good], [good, line, good]]), separator)
    assert found == [[good], [good]]


@pytest.mark.parametrize(
    ("line", "separator"),
    [
        (b'a,"Red, Green",5" disk', b","),
        (b'a,{"b":"x,","c":"5\\" disk"}', b","),
        (b",no key", b","),
        (b"a,b;c,d", b","),
        (b'"user-9"\t{"a": 1}', b"\t"),
        (b"Smith, Jo;12,50", b";"),
        ("üser,a".encode() + b"\xff", b","),
        (b"\xfc:a", b":"),
        (b'"a":"b', b":"),
        (b"a\0b", b"\0"),
    ],
)
def test_other_keyed_lines_pass_unchanged(line, separator):
    assert list(check_keyed_lines(iter([[line]]), separator)) == [[line]]


@pytest.mark.parametrize(
    ("chunks", "delimiter", "warnings"),
    [
        ([b"a\r", b"b\r"], b"\n", 1),
        ([b"a\nb\n"], b"\0", 1),
        ([b"a\nb", b"\0", b"c"], b"\0", 0),
        ([b"one line\n"], b"\0", 0),
    ],
)
def test_delimiter_that_does_not_occur_gives_a_warning(chunks, delimiter, warnings):
    said = []
    assert list(check_delimiter(iter(chunks), delimiter, said.append)) == chunks
    assert ["several lines become one record" in each for each in said] == [True] * warnings

"""Tests of the conversion of refusals to exceptions, with the texts that releases depend on."""

import pytest

from corfu import messages
from corfu.cluster.trim_holds import HELD_BACK
from corfu.errors import LimitError, NotMarkedError, TableDroppedError, UsageError
from corfu.messages import Rejected, Rejection
from corfu.refusals import (
    GuardedStreamError,
    PolicyChangedError,
    RetentionSetError,
    RightsChangedError,
    TrimLimitError,
    error_of,
    with_code,
)

# The current text, the released text, and its exception. Never edit a released text.
GOLDEN = [
    (
        messages.RETENTION_IS_SET,
        "a compacted topic must keep its records, and this log has a retention: "
        "see `corfu retention off`",
        RetentionSetError,
    ),
    (
        str(LimitError("streams", messages.STREAMS_MAX)),
        "a log can have at most 10,000 streams: use fewer streams, and tell records apart by "
        "their keys",
        LimitError,
    ),
    (
        messages.STREAM_HAS_CHANGED,
        "somebody else has just changed the stream's policy",
        PolicyChangedError,
    ),
    (messages.RIGHTS_CHANGED, "the rights have changed meanwhile: try again", RightsChangedError),
    (
        messages.TABLE_WAS_DROPPED,
        "a table was dropped: connect again to use its name",
        TableDroppedError,
    ),
    (
        messages.guarded_refusal("stock").partition(" to it")[0],
        "the stream 'stock' is guarded: write",
        GuardedStreamError,
    ),
    (
        f"a Kinesis gateway {messages.NOT_MARKED}: an admin can run",
        "a Kinesis gateway needs a key with the gateway mark: an admin can run",
        NotMarkedError,
    ),
    (f"{HELD_BACK} 5, short of 9", "held back at offset 5, short of 9", TrimLimitError),
]


def convert(detail):
    error = error_of(Rejected(bytes(16), 1, Rejection.MALFORMED, detail))
    return type(error), str(error)


@pytest.mark.parametrize(
    ("current", "released", "kind"), GOLDEN, ids=[g[2].__name__ for g in GOLDEN]
)
def test_released_refusal_keeps_its_text_and_exception(current, released, kind):
    assert current == released
    assert convert(released) == (kind, released)


def test_code_selects_the_exception_whatever_the_text():
    assert with_code(RetentionSetError, "reworded") == "reworded [retention-set]"
    for text in ("reworded", messages.guarded_refusal("stock")):
        assert convert(with_code(RetentionSetError, text)) == (RetentionSetError, text)


@pytest.mark.parametrize("detail", ["", "refused [code-of-a-later-release]"])
def test_unknown_refusal_is_a_usage_error(detail):
    assert convert(detail) == (UsageError, detail)


@pytest.mark.parametrize("name", [messages.IS_GUARDED, messages.NOT_MARKED, "x [retention-set]"])
def test_name_quoted_in_a_refusal_does_not_select_the_exception(name):
    assert convert(messages.name_problem(name))[0] is UsageError

"""Every kind of append takes a str, and stores it as UTF-8."""

import pytest

import corfu.sync
from corfu.errors import UsageError
from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.formats.large import LARGE_BYTES_MAX


def test_blocking_appends_store_text_in_call_order(tmp_path):
    with corfu.sync.local(tmp_path) as log:
        stream = log.stream("s")
        for handle in (log, stream):
            for data in (b"a", "é", b"b"):
                handle.submit(data)
        for handle in (log, stream):
            handle.append("a")
            handle.append_many(["é", b"b"])
        log.append_many([stream.record("")])
        log.transact(lambda tx: tx.append(stream, "é"))
        assert [each.data.decode() for each in log.scan()] == [*"aéb" * 4, "", "é"]


def test_invalid_text_is_refused(tmp_path):
    with corfu.sync.local(tmp_path) as log:
        for handle, most in ((log, RECORD_BYTES_MAX), (log.stream("s"), LARGE_BYTES_MAX)):
            with pytest.raises(UsageError, match="a record is not valid Unicode"):
                handle.append("\ud800")
            with pytest.raises(UsageError, match=r"exceeds the limit|bytes of data"):
                handle.append("é" * (most // 2 + 1))
            with pytest.raises(UsageError, match="list of records, not str"):
                handle.append_many("text")
        assert log.tail() == 0

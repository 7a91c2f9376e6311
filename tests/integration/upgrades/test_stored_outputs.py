"""The stored row of a done table that lists the tables which its group has written."""

import pytest

import corfu.sync
from tests.integration.releases import unpacked


def test_stored_group_notices_that_its_table_was_dropped(tmp_path):
    with corfu.sync.local(unpacked("8eb7d7af", tmp_path) / "log", file_bytes=4 << 20) as log:
        totals = log.table("totals")
        assert totals.get("last") == b"1"
        totals.drop()
        log.stream("sales").append("2")

        def process():
            with log.group("g", streams=["sales"]) as member:

                def handle(tx, record):
                    tx.put(totals, record.data, "")
                    if record.data == b"2":
                        member.stop()

                member.process(handle)

        with pytest.raises(corfu.UsageError, match="the table totals was dropped"):
            process()
        log.drop_group("g")
        process()
        assert totals.items() == [(b"1", b""), (b"2", b"")]

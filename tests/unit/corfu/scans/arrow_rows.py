"""Test helpers: varied records, and the Arrow rows that they should become."""

from datetime import UTC, datetime

from corfu.scans.arrow import schema


def rows(table):
    """Return the rows of a valid table, without their append times."""
    table.validate(full=True)
    assert table.schema == schema()
    return table.drop_columns("append_time").to_pylist()


def row_of(record):
    return {
        **record.position._asdict(),
        "stream": record.stream,
        "key": record.key,
        "headers": [{"name": name, "value": value} for name, value in record.headers],
        "time": datetime.fromtimestamp(record.time, UTC),
        "data": record.data,
    }


def varied(log):
    a, b = log.stream("a"), log.stream("b")
    return [
        a.record(b"x" * 300, key=b"k", headers=[("é", b"1"), ("é", None), ("", b"")], time=-1.5),
        b.record(b"\xff", key=b""),
        b"of no stream",
        a.record(None, time=1_700_000_000.000001),
        a.record(b""),
    ]

"""Random writes for both APIs, and the check of each reported outcome against the log."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from corfu.errors import AppendUnknownError, CorfuError, NotAppendedError
from corfu.types import Position

CALLS = ("append", "append_many", "conditional", "put", "delete", "transact")
STREAMS = ("a", "b", "c")


@dataclass
class Write:
    """One call. Each of its records has a unique id, as its key or else as its data."""

    kind: str
    ids: list[bytes] = field(default_factory=list)
    outcome: str = "unknown"
    """"applied", "not_applied" or "unknown"."""
    positions: list[Position] | None = None
    error: CorfuError | None = None

    def succeed(self, result):
        self.outcome = "applied"
        self.positions = [result] if isinstance(result, Position) else result

    def fail(self, error):
        assert isinstance(error, CorfuError), repr(error)
        self.outcome, self.error = error.outcome, error


class Writes:
    """The writes of a test. A call returns an awaitable, a future or a result."""

    def __init__(self, rng, large_bytes):
        self.rng = rng
        self.all = []
        self._large_bytes = large_bytes
        self._numbers = itertools.count()

    def new(self, kind):
        self.all.append(write := Write(kind))
        return write

    def _id(self, write):
        write.ids.append(b"%d" % next(self._numbers))
        return write.ids[-1]

    def _data(self):
        is_large = self.rng.random() < 0.004
        return bytes(self._large_bytes if is_large else self.rng.choice((0, 20, 20, 900)))

    def submit(self, submit_to: Callable, timeout):
        """Submit a record with `submit_to(name)`. Return its write and its result."""
        write, name = self.new("submit"), self.rng.choice((None, *STREAMS))
        if name is None:
            return write, submit_to(None)(self._id(write), timeout=timeout)
        return write, submit_to(name)(self._data(), key=self._id(write), timeout=timeout)

    def call(self, log, write, timeout, transaction):
        """Make the call of `write.kind`. `transaction(tx, table, change)` reads the shared row."""
        stream, table = log.stream(self.rng.choice(STREAMS)), log.table("rows")
        match write.kind:
            case "append" if self.rng.random() < 0.5:
                return log.append(self._id(write), timeout=timeout)
            case "append" | "conditional":
                since = 0 if write.kind == "conditional" else None
                key = self._id(write)
                return stream.append(self._data(), key=key, unchanged_since=since, timeout=timeout)
            case "append_many":
                names = self.rng.choices(STREAMS, k=self.rng.choice((2, 8)))
                records = [log.stream(n).record(self._data(), key=self._id(write)) for n in names]
                return log.append_many(records, timeout=timeout)
            case "put":
                return table.put(self._id(write), self._data(), timeout=timeout)
            case "delete":
                return table.delete(self._id(write), timeout=timeout)
        keys, data = (self._id(write), self._id(write)), self._data()

        def change(tx):
            # All transactions read and write this row, so that they have conflicts.
            tx.put(table, b"shared", keys[0])
            tx.put(table, keys[0], data)
            tx.append(stream.name, b"", key=keys[1])

        return log.transact(transaction, table, change, timeout=timeout)

    def check(self, records):
        """Compare all outcomes with the records of the log, and return how often each occurred."""
        stored = {}
        for record in records:
            id_ = record.key or record.data
            assert id_ == b"shared" or id_ not in stored, f"{id_} is stored twice"
            stored[id_] = record.position
        for write in self.all:
            found = [stored[id_] for id_ in write.ids if id_ in stored]
            assert len(found) in (0, len(write.ids)), f"{write} is partly stored"
            if write.outcome == "applied":
                assert found, f"{write} is not stored"
                assert write.positions in (None, found), (write, found)
            elif write.outcome == "not_applied":
                assert not found, (write, found)
        return Counter(write.outcome for write in self.all)


def check_close(error, unobserved):
    """Check the error of `close`, given the submitted writes whose results were not retrieved."""
    failed = Counter(write.outcome for write in unobserved if write.error is not None)
    if not failed:
        assert error is None
        return
    assert type(error) is (AppendUnknownError if failed["unknown"] else NotAppendedError)
    counts = f"({failed['not_applied']:,} not appended, {failed['unknown']:,} possibly appended)"
    assert counts in str(error)


def take_result(write, future):
    """Store the outcome of a completed `Submitted`, or of a future that was not cancelled."""
    assert future.done(), write
    if (error := future.exception()) is None:
        write.succeed(future.result())
    else:
        write.fail(error)

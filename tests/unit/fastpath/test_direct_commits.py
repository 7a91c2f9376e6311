"""Commits started by a unit's fast path: the same bytes, no Python, and no early reply."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple

from corfu import codec
from corfu.journal.execute import execute_all
from corfu.messages import Entries, Message
from corfu.runtime.committer import COMMIT_BOUNDS_US
from corfu.types import Address
from tests.unit.storage_units.unit_bench import CLIENT, CLUSTER, Bench, layout, write

if TYPE_CHECKING:
    from corfu.fastpath._native import CommitCallback, DiskThread, Endpoint

DEADLINE_S = 30.0


def no_fallback(rest: bytes | Entries, sender: Address, now: float) -> bool:
    raise AssertionError((rest, sender, now))


class Pair(NamedTuple):
    """Two single-unit chains, one without the fast path and one with it."""

    one: Bench
    other: Bench

    @classmethod
    def make(cls, fast_path: ModuleType) -> Pair:
        class NativeBench(Bench):
            native = fast_path

        pair = cls(Bench.fresh(1), NativeBench.fresh(1))
        for bench in pair:
            bench.epoch(layout(1, [1]))
            # Python always makes the first commit in a journal file.
            bench.give(write(0, 1, 1, b"first"))
        return pair

    def copied(self, folder: Path, name: str) -> int:
        """Open a copy of one of the second unit's files."""
        (folder / name).write_bytes(self.other.disk.read(name, 0, self.other.disk.size(name)))
        return os.open(folder / name, os.O_RDWR)

    def endpoint(self, fast_path: ModuleType) -> Endpoint:
        endpoint: Endpoint = fast_path.Endpoint(
            CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
        )
        endpoint.handler = self.other.unit.active_handler
        return endpoint

    def commit_callback(
        self,
        fast_path: ModuleType,
        thread: DiskThread,
        own: socket.socket,
        endpoint: Endpoint,
        processed: Callable[..., object],
        failed: Callable[..., None],
    ) -> CommitCallback:
        """Return the event loop's callback for a completed commit."""
        sends = fast_path.Socket(own.fileno(), False, False)
        handler = self.other.unit.fast_handler
        made: CommitCallback = fast_path.CommitCallback(
            thread, handler, sends, endpoint, lambda: 0.0, processed, failed
        )
        return made


def encoded(message: Message) -> bytes:
    return codec.encode_whole(codec.encode(message), CLUSTER)


def decoded(datagram: bytes) -> Message:
    (frame,), _ = codec.decode_untrusted(datagram)
    return codec.decode_body(frame.kind, frame.request, frame.epoch, frame.offset, frame.payload)


def test_handler_without_a_sync_writes_the_same_bytes_as_the_journal(
    fast_path: ModuleType, tmp_path: Path
) -> None:
    pair = Pair.make(fast_path)
    one, other = pair
    other.unit.commit_directly(lambda name: pair.copied(tmp_path, name))
    endpoint = pair.endpoint(fast_path)
    for offset in range(1, 6):
        message = write(offset, 1, 1, bytes([offset]) * 100 * offset)
        (answer,) = one.give(message)
        endpoint.receive(encoded(message), CLIENT)
        assert endpoint.process(0.0, no_fallback) is False
        ((datagram, to),) = endpoint.outgoing()
        assert (decoded(datagram), to) == (answer.message, answer.to)
    (written,) = tmp_path.iterdir()
    assert written.read_bytes() == one.disk.read(written.name, 0, one.disk.size(written.name))
    assert one.unit.journal.commits_done == other.unit.journal.commits_done


def test_answer_waits_for_the_thread_that_syncs(fast_path: ModuleType, tmp_path: Path) -> None:
    pair = Pair.make(fast_path)
    thread = fast_path.DiskThread()
    pair.other.unit.commit_directly(lambda name: pair.copied(tmp_path, name), thread)
    endpoint = pair.endpoint(fast_path)
    processed: list[None] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        own.settimeout(DEADLINE_S)
        commit_callback = pair.commit_callback(
            fast_path, thread, own, endpoint, lambda: processed.append(None), processed.append
        )
        for offset in (1, 2):
            message = write(offset, 1, 1, bytes([offset]) * 900)
            (answer,) = pair.one.give(message)
            endpoint.receive(encoded(message), Address(*own.getsockname()))
            assert endpoint.process(0.0, no_fallback) is False
            assert endpoint.outgoing() == []
            assert pair.other.unit.journal.committing
            assert select.select([thread], [], [], DEADLINE_S)[0]
            commit_callback()
            assert decoded(own.recv(2000)) == answer.message
    assert processed == [None, None]
    total_us, counts = thread.times()
    assert (len(counts), sum(counts)) == (len(COMMIT_BOUNDS_US) + 1, 2)
    assert total_us > 0
    thread.close()
    (written,) = tmp_path.iterdir()
    disk = pair.one.disk
    assert written.read_bytes() == disk.read(written.name, 0, disk.size(written.name))


def test_disk_failure_is_reported_and_nothing_is_answered(
    fast_path: ModuleType, tmp_path: Path
) -> None:
    pair = Pair.make(fast_path)
    thread = fast_path.DiskThread()
    (tmp_path / "read-only").touch()
    pair.other.unit.commit_directly(lambda _: os.open(tmp_path / "read-only", os.O_RDONLY), thread)
    endpoint = pair.endpoint(fast_path)
    failures: list[Exception] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        commit_callback = pair.commit_callback(
            fast_path, thread, own, endpoint, no_fallback, failures.append
        )
        endpoint.receive(encoded(write(1, 1, 1, b"lost")), CLIENT)
        assert endpoint.process(0.0, no_fallback) is False
        assert select.select([thread], [], [], DEADLINE_S)[0]
        commit_callback()
    thread.close()
    (failure,) = failures
    assert isinstance(failure, OSError)
    assert endpoint.outgoing() == []
    assert pair.other.unit.journal.committing


def test_commit_is_delegated_if_files_have_no_descriptors(fast_path: ModuleType) -> None:
    pair = Pair.make(fast_path)
    one, other = pair
    other.unit.commit_directly(None)
    endpoint = pair.endpoint(fast_path)
    message = write(1, 1, 1, b"second")
    (answer,) = one.give(message)
    endpoint.receive(encoded(message), CLIENT)
    assert endpoint.process(0.0, no_fallback) is True
    operations = other.unit.take_commit_operations()
    assert other.unit.take_commit_operations() == ()
    assert endpoint.outgoing() == []
    execute_all(other.disk, operations)
    other.unit.journal.committed()
    handler = other.unit.fast_handler
    assert handler is not None
    endpoint.release(handler, 0.0)
    ((datagram, to),) = endpoint.outgoing()
    assert (decoded(datagram), to) == (answer.message, answer.to)
    for name in one.disk.names():
        size = one.disk.size(name)
        assert one.disk.read(name, 0, size) == other.disk.read(name, 0, size)

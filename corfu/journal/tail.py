"""The end of the journal file that is appended to: the batch that is laid out there.

`planner` decides which file that is and what goes to the disk when. What this lays out is exactly
what lies there later. `corfu/fastpath/src/unit/tail.rs` is its compiled twin.
"""

from __future__ import annotations

from corfu.journal.format import (
    BATCH_HEADER_BYTES,
    BatchHeader,
    JournalRecord,
    align_sector,
    body_padding,
    encode_batch_header,
    encode_record_header,
    record_bytes,
)


class JournalTail:
    """Records that wait for the next commit, each at its final place; and the count of commits.

    One commit is on its way at a time.
    """

    def __init__(self) -> None:
        self.serial = 0
        """Of the file; 0 before the first one."""
        self.seed = 0
        """What binds digests to the file."""
        self.position = 0
        """Where the batch begins: at a sector, behind all that was taken."""
        self.limit = 0
        """Where records must end; only the journal's own may lie behind."""
        self.count = 0
        """How many records wait."""
        self.commits_begun = 0
        """What is put now goes with the commit after so many."""
        self.commits_done = 0
        """A record put at `commits_begun` n is durable when n is less than this."""
        self.commits_needed = 0
        """All that was put is durable when so many commits are done."""
        self._head = b""
        self._chunks: list[bytes] = []
        self._length = BATCH_HEADER_BYTES

    def begin(self, serial: int, seed: int, head: bytes) -> None:
        """Go on in a new file, which begins with `head`; nothing waits in the one before."""
        assert not self.count
        self.serial = serial
        self.seed = seed
        self.position = len(head)
        self._head = head

    @property
    def end(self) -> int:
        """Where the next record will lie."""
        return self.position + self._length

    def fits(self, size: int) -> bool:
        """Tell whether `size` more bytes of records end within the limit."""
        return self.position + self._length + size <= self.limit

    def put(self, record: JournalRecord, *, opening: bool = False) -> int:
        """Lay out a record, wherever the limit is; returns its position."""
        position, body = self.position + self._length, record.body
        size = len(body)
        chunks = self._chunks
        chunks.append(encode_record_header(record, position, self.seed, opening=opening))
        if size:
            chunks.append(body)
            if size % 8:
                chunks.append(body_padding(size))
        self.count += 1
        self._length += record_bytes(size)
        self.commits_needed = self.commits_begun + 1
        return position

    def take(self, *, clean: bool = False) -> tuple[int, bytes]:
        """Return what waits as a batch, and its position; the next one begins behind it.

        Args:
            clean: It is the last thing before a clean stop.
        """
        batch = BatchHeader(self.position, self._length, self.count, clean)
        length = align_sector(self._length)
        header = encode_batch_header(batch, self.serial, self.seed)
        data = b"".join((self._head, header, *self._chunks, bytes(length - self._length)))
        position = self.position - len(self._head)
        self.position += length
        self.count = 0
        self._head = b""
        self._chunks = []
        self._length = BATCH_HEADER_BYTES
        return position, data

    def begin_commit(self) -> None:
        """Count a commit that begins: all that was taken is on its way to the disk."""
        assert self.commits_begun == self.commits_done
        self.commits_begun += 1

    def end_commit(self) -> None:
        """Note that it is durable."""
        assert self.commits_begun == self.commits_done + 1
        self.commits_done += 1

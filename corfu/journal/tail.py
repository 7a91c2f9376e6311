"""The write buffer at the end of the current journal file.

It encodes the next batch exactly as it will be on disk. `planner` decides which file is current and
when to write. This is the Python fallback of `corfu/fastpath/src/unit/tail.rs`.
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

_PAGE_BYTES = 4096


class JournalTail:
    """Records waiting for the next commit, each at its final position, and commit counters.

    At most one commit is in flight.
    """

    def __init__(self) -> None:
        self.serial = 0
        """Serial of the current file, or 0 before the first."""
        self.seed = 0
        """Digest seed of the current file."""
        self.position = 0
        """Start of the next batch: the sector boundary after all batches taken so far."""
        self.limit = 0
        """Position by which the owner's records must end. The journal's own may go further."""
        self.count = 0
        """Number of records waiting."""
        self.commits_begun = 0
        """Number of commits started. A record put now belongs to the next one."""
        self.commits_done = 0
        """A record put when `commits_begun` was n is durable once this exceeds n."""
        self.commits_needed = 0
        """Everything put so far is durable once `commits_done` reaches this."""
        self._head = b""
        self._chunks: list[bytes] = []
        self._length = BATCH_HEADER_BYTES

    def begin(self, serial: int, seed: int, head: bytes) -> None:
        """Switch to a new file that starts with `head`. No records may be waiting."""
        assert not self.count
        self.serial = serial
        self.seed = seed
        self.position = len(head)
        self._head = head

    @property
    def end(self) -> int:
        """Position of the next record."""
        return self.position + self._length

    def fits(self, size: int) -> bool:
        """Return True if `size` more bytes of records fit within the limit."""
        return self.position + self._length + size <= self.limit

    def put(self, record: JournalRecord, *, opening: bool = False) -> int:
        """Add a record without checking the limit, and return its position."""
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
        """Remove the waiting records as one batch. Return its position and bytes.

        Args:
            clean: Mark the batch as the last one before a clean shutdown.
        """
        batch = BatchHeader(self.position, self._length, self.count, clean)
        length = align_sector(self._length)
        header = encode_batch_header(batch, self.serial, self.seed)
        padding = length - self._length
        position, end = self.position - len(self._head), self.position + length
        # Rule `commits-fill-new-pages`.
        page_end = end + -end % _PAGE_BYTES
        if position + _PAGE_BYTES <= page_end <= self.limit:
            padding += page_end - end
        data = b"".join((self._head, header, *self._chunks, bytes(padding)))
        self.position += length
        self.count = 0
        self._head = b""
        self._chunks = []
        self._length = BATCH_HEADER_BYTES
        return position, data

    def begin_commit(self) -> None:
        """Record the start of a commit of everything taken so far."""
        assert self.commits_begun == self.commits_done
        self.commits_begun += 1

    def end_commit(self) -> None:
        """Record that the commit in flight is durable."""
        assert self.commits_begun == self.commits_done + 1
        self.commits_done += 1

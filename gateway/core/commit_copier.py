"""The desk that copies committed batches into their topics' streams, for native readers.

Those know nothing of transactions, and so must meet only what is committed. A partition's leader
copies; the ledger strikes off each copy that it meets, and so the next leader knows what is left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from corfu.batches import BATCH_BYTES_MAX, fit_entry
from corfu.errors import ConflictError
from corfu.gateway.state.commands import Applied, SkipCopies
from corfu.gateway.state.model import Ledger
from corfu.gateway.state.partitions import Key
from corfu.gateway.state.transactions import Pending
from corfu.labels import BATCH_COPY, BatchLabel, batch_labels
from corfu.types import Offset

from .broker import Books
from .replay import LOG, patiently

_READS_MAX = 64
"""Entries that are read for one entry of copies. Each may have a megabyte."""


def due_copies(
    ledger: Ledger, fence: Callable[[int], int | None]
) -> list[tuple[Key, int, Pending]]:
    """Return what a gateway copies with its next entry: partition, fence and batch."""
    due: list[tuple[Key, int, Pending]] = []
    entries: set[int] = set()
    size = 0
    uncopied = ledger.transactions.uncopied
    # The oldest first, so that a busy partition starves no other.
    for key in sorted(uncopied, key=lambda key: next(iter(uncopied[key].values())).at):
        held = fence(ledger.topics[key[0]].slot(key[1]))
        if held is None:
            continue
        for batch in uncopied[key].values():
            size += batch.size
            entries.add(batch.at.offset)
            if due and (len(entries) > _READS_MAX or not fit_entry(len(due) + 1, size)):
                return due
            due.append((key, held, batch))
    return due


class Copier:
    """See the module."""

    def __init__(self, books: Books) -> None:
        self._books = books
        self._has_news = asyncio.Event()
        books.on_applied.append(self._applied)
        books.on_slots.append(lambda *_: self._has_news.set())

    async def run(self) -> None:
        """Copy, one entry at a time: what the last one did is known before the next is made."""
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            await patiently(self._books.log, self._copy_all)

    def _applied(self, applied: Applied) -> None:
        if applied.notes and self._books.ledger.transactions.uncopied:
            self._has_news.set()

    async def _copy_all(self) -> None:
        while due := due_copies(self._books.ledger, self._books.fence):
            await self._copy(due)

    async def _copy(self, due: list[tuple[Key, int, Pending]]) -> None:
        books = self._books
        offsets = sorted({batch.at.offset for _, _, batch in due})
        entries = dict(zip(offsets, await asyncio.gather(*map(self._read, offsets)), strict=True))
        copies: list[tuple[BatchLabel, bytes]] = []
        gone: list[tuple[Key, int]] = []
        for key, fence, batch in due:
            labels, records = entries[batch.at.offset]
            index = batch.at.index
            if index < len(records) and len(records[index]) == batch.size <= BATCH_BYTES_MAX:
                flags = labels[index].flags | BATCH_COPY
                label = replace(labels[index], fence=fence, flags=flags, origin=batch.offset)
                copies.append((label, records[index]))
            else:
                gone.append((key, batch.offset))
        # Under the fences from before the reads: if another leader came between, nothing leaves.
        await books.append(copies)
        if gone:
            await books.write(SkipCopies(tuple(gone)))
            LOG.warning("no copy of %d committed batches: trimmed, lost or malformed", len(gone))

    async def _read(self, offset: Offset) -> tuple[Sequence[BatchLabel], Sequence[bytes]]:
        """Return an entry's labels and batches; none if it is gone, or only its head is sound."""
        try:
            value = await self._books.log.entry_at(offset)
        except ConflictError:
            return (), ()
        return (batch_labels(value.headers), value.records) if value.records else ((), ())

"""Finds out which of the surviving data files a lost manifest has listed.

A store may also have files that the worker has replaced, or never committed. Listing one of them
would duplicate records, or revive those that compaction has removed (rule `rebuild-is-checked`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import BadFileError
from corfu.formats.archived_entry import decode_rows
from corfu.formats.labels import NO_STREAM
from corfu.messages import UNKNOWN_STREAM, StoredFile
from corfu.types import Offset, StreamId

from .catalog import FileReader
from .data_file import BlockRows, Contents, DataBlock, decode_footer, find_footer
from .manifest import DataFile, files_digest

_TAIL_BYTES = 64 << 10
_INLINE_BYTES = ArchiverSettings().inline_summary_bytes


class Candidate(NamedTuple):
    """A data file, the manifest number in its name, and a store that has it."""

    file: DataFile
    number: int
    source: FileReader


async def describe_file(
    source: FileReader, stored: StoredFile, compacted: Container[StreamId]
) -> DataFile:
    """Return the manifest's entry for a file. Raises BadFileError if it has no valid footer."""
    length = min(_TAIL_BYTES, stored.size)
    while True:
        tail = await source.get(stored.name, stored.size - length, length)
        if (found := find_footer(tail, stored.size)) is not None:
            break
        if length == stored.size:
            raise BadFileError(stored.name, "is damaged: it has no valid footer")
        length = min(8 * length, stored.size)
    (footer_at, blocks), summary, starts = found, Contents(), []
    for block in blocks:
        summary.add(block.contents)
        if UNKNOWN_STREAM in block.contents.streams:
            rows = decode_rows((await _read_block(source, stored.name, block)).data)
            starts += [row.details.lost_from for row in rows if row.details.lost_from is not None]
    return DataFile(
        stored,
        min([summary.first, *starts]),
        Offset(summary.last + 1),
        footer_at,
        xxh3_64_intdigest(tail[footer_at - stored.size :]),
        all(any(stream in compacted for stream in block.contents.streams) for block in blocks),
        summary.outline(_INLINE_BYTES),
    )


async def _read_block(source: FileReader, name: str, block: DataBlock) -> BlockRows:
    return BlockRows(name, block, await source.get(name, block.position, block.length))


def readable_streams(
    files: Iterable[DataFile],
    until: Offset,
    known: Collection[StreamId],
    start_of: Callable[[StreamId], Offset],
) -> set[StreamId]:
    """Return the streams that may have records in the files, from their start to below `until`.

    A file whose streams are not all listed in its outline may have any of the `known` ones.
    """
    ends: dict[StreamId, Offset] = {}
    for file in sorted((each for each in files if each.start < until), key=lambda each: each.end):
        if file.outline is not None:
            ends |= dict.fromkeys(file.outline.stream_ids(), file.end)
        if file.outline is None or file.outline.affects_all:
            ends |= dict.fromkeys(known, file.end)
    return {stream for stream, end in ends.items() if start_of(stream) < min(end, until)} - {
        NO_STREAM
    }


def matching(candidates: Iterable[Candidate], digest: int) -> list[Candidate] | None:
    """Return all files, or all but one, if they have this `files_digest`; otherwise None."""
    unique = list({each.file.stored.digest: each for each in candidates}.values())
    if not (difference := files_digest(each.file for each in unique) ^ digest):
        return unique
    for extra in unique:
        if files_digest([extra.file]) ^ files_digest([]) == difference:
            return [each for each in unique if each is not extra]
    return None


async def without_replaced(
    candidates: Iterable[Candidate], listed_together: Collection[str]
) -> list[Candidate]:
    """Return the files that share no entry with a newer one that is returned.

    The files in `listed_together` were in one manifest, so they are not compared with each other.
    """
    kept: list[Candidate] = []
    for old in sorted(candidates, key=lambda each: (-each.number, -each.file.end, each.file.name)):
        start, end = old.file.start, old.file.end
        for new in [each for each in kept if each.file.start < end and start < each.file.end]:
            are_together = old.file.name in listed_together and new.file.name in listed_together
            if not are_together and await _share_an_entry(old, new):
                break
        else:
            kept.append(old)
    return kept


async def _share_an_entry(old: Candidate, new: Candidate) -> bool:
    if old.file.stored.digest == new.file.stored.digest:
        return True
    olds, news = await _blocks(old), await _blocks(new)
    return not (await _offsets(old, olds, news)).isdisjoint(await _offsets(new, news, olds))


async def _blocks(candidate: Candidate) -> list[DataBlock]:
    file = candidate.file
    length = file.stored.size - file.footer_at
    return decode_footer(file, await candidate.source.get(file.name, file.footer_at, length))


async def _offsets(
    candidate: Candidate, blocks: Sequence[DataBlock], others: Sequence[DataBlock]
) -> set[Offset]:
    """Return the offsets of the entries in those blocks that share a stream with the others."""
    streams, offsets = {s for block in others for s in block.contents.streams}, set[Offset]()
    for block in blocks:
        if not streams.isdisjoint(block.contents.streams):
            rows = await _read_block(candidate.source, candidate.file.name, block)
            offsets.update(row.offset for row in decode_rows(rows.data) if row.entry)
    return offsets

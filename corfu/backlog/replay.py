"""Makes the dead letters of a work queue waiting jobs again, each exactly once.

One transaction parks the jobs and marks their letters as replayed. It appends nothing to the
queue's streams, so their other queues and groups are not affected.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from corfu.api.backend import KEPT
from corfu.backlog.editor import QueueEditor
from corfu.errors import UsageError
from corfu.queues.change import QueueChange
from corfu.queues.letter_rows import (
    ORIGINS_KEY,
    LetterRows,
    dead_stream_row,
    is_omitted,
)
from corfu.queues.position_ranges import position_after
from corfu.queues.reading import existing_streams
from corfu.queues.state import Unfinished
from corfu.stream_records import StreamRecord
from corfu.types import Position

LETTERS_PER_CHANGE, _BYTES_PER_CHANGE = 500, 16 << 20


class _Letter(NamedTuple):
    """A dead letter and its job. The queue has no other letter from `start` up to this one."""

    start: Position
    record: StreamRecord
    job: StreamRecord

    @property
    def original_position(self) -> Position | None:
        try:
            return Position.parse((dict(self.record.headers).get("corfu.position") or b"").decode())
        except ValueError:
            return None

    def is_copy_of(self, original: StreamRecord) -> bool:
        """The letters that a mirror has copied name positions of another log."""
        job = self.job
        has_contents = (job.key, job.data, job.headers) == (
            original.key,
            original.data,
            original.headers,
        )
        is_same = job.stream == original.stream and abs(job.time - original.time) < 2e-6
        return is_same and (has_contents or is_omitted(self.record))


class Replay:
    """One replay. Its attributes are valid even if it is interrupted.

    Attributes:
        replayed: The number of letters that it is known to have replayed.
        unrecoverable: The letters that omit their job's contents, and whose job was deleted.
    """

    def __init__(self, editor: QueueEditor, progress: Callable[[int], None] | None = None) -> None:
        self.replayed = 0
        self.unrecoverable: list[Position] = []
        self._editor = editor
        self._log = editor.log
        self._progress = progress

    @property
    def problem(self) -> str:
        """A description of the unrecoverable letters, or ""."""
        if not self.unrecoverable:
            return ""
        return (
            f"{len(self.unrecoverable):,} of the dead letters, first {self.unrecoverable[0]}, "
            "cannot be replayed: their jobs were too large to copy, and have since been deleted"
        )

    async def run(self, positions: Collection[Position] | None, dead: str | None) -> None:
        """See `Log.replay_dead_letters`."""
        log, queue = self._log, self._editor.queue
        rows = queue.letters(await queue.table.view())
        # Jobs that fail again get letters beyond this end.
        start, end = queue.letters_start(rows), Position(log.tables.offset, 0)
        streams = await existing_streams(log, rows.streams) if dead is None else [dead]
        if positions is not None:
            chosen = await self._chosen(rows, streams, positions)
            for stream in streams:
                await self._replay([each for each in chosen if each.record.stream == stream])
            return
        for stream in streams:
            if ranges := rows.unreplayed(stream, start, end):
                async with aclosing(self._scan(rows, stream, ranges[0][0], end)) as lists:
                    async for letters in lists:
                        await self._replay(letters)

    async def _chosen(
        self, rows: LetterRows, streams: list[str], positions: Collection[Position]
    ) -> list[_Letter]:
        found, letters = await self._editor.fetch(positions, streams), []
        for position in sorted(set(positions)):
            if position not in found or (job := rows.job_of(found[position])) is None:
                raise UsageError(
                    f"queue {self._editor.queue.name} has no dead letter at {position}: expected "
                    "the position of a record in its dead-letter stream"
                )
            letters.append(_Letter(position, found[position], job))
        return letters

    async def _scan(
        self, rows: LetterRows, stream: str, start: Position, end: Position
    ) -> AsyncGenerator[list[_Letter], None]:
        first = max(start, Position(self._log.backend.known.trim_mark, 0))
        batches = self._log.scanner.read_streams(
            [stream], first, end.offset, follow=False, on_lost="skip", rules=KEPT
        )
        letters: list[_Letter] = []
        data_bytes = 0
        async with aclosing(batches):
            async for batch in batches:
                for record in batch.records:
                    if (job := rows.job_of(record)) is not None:
                        letters.append(_Letter(start, record, job))
                        start = position_after(record.position)
                        data_bytes += len(record.data or b"")
                    if len(letters) == LETTERS_PER_CHANGE or data_bytes >= _BYTES_PER_CHANGE:
                        yield letters
                        letters, data_bytes = [], 0
        yield letters

    async def _replay(self, letters: list[_Letter]) -> None:
        """Replay letters of one stream."""
        for at in range(0, len(letters), LETTERS_PER_CHANGE):
            jobs = await self._with_job_positions(letters[at : at + LETTERS_PER_CHANGE])
            await self._editor.hold_letters([e.record for e, p in jobs if p == e.record.position])
            replayed, unrecoverable = await self._editor.change(partial(self._park, jobs))
            self.replayed += replayed
            self.unrecoverable += unrecoverable
            if replayed:
                await self._editor.hold(position for _, position in jobs if position)
            if self._progress is not None:
                self._progress(self.replayed)

    async def _with_job_positions(
        self, letters: list[_Letter]
    ) -> list[tuple[_Letter, Position | None]]:
        """Pair each letter with its job's position, or with its own if the job was deleted."""
        positions = [each.original_position for each in letters]
        originals = await self._editor.fetch(filter(None, positions))
        jobs: list[tuple[_Letter, Position | None]] = []
        for letter, position in zip(letters, positions, strict=True):
            if position in originals and letter.is_copy_of(originals[position]):
                jobs.append((letter, position))
            else:
                jobs.append((letter, None if is_omitted(letter.record) else letter.record.position))
        return jobs

    def _park(
        self, jobs: list[tuple[_Letter, Position | None]], change: QueueChange
    ) -> tuple[int, list[Position]]:
        view, stream = change.view, jobs[0][0].record.stream
        rows = self._editor.queue.letters(view)
        replayed, unrecoverable, ranges = 0, [], []
        for (start, letter, _), position in jobs:
            if not rows.is_replayed(letter):
                if position is None:
                    unrecoverable.append(letter.position)
                    continue
                # After a reset, the job may be unfinished already.
                is_pending = position != letter.position and view.is_unfinished(position)
                if not is_pending and position not in change.jobs:
                    change.park(position, Unfinished(self._log.wall_time()))
                replayed += 1
            ranges.append((start, position_after(letter.position)))
        if replayed:
            change.rows |= rows.mark_replayed(stream, ranges)
            # Every replay rewrites this row, so of two concurrent ones only one commits.
            change.rows[ORIGINS_KEY] = view.rows.get(ORIGINS_KEY)
            if stream not in rows.streams:
                change.rows |= dead_stream_row(stream)
        return replayed, unrecoverable

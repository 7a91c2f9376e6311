"""A fake journal and disk worker, with which a test controls when a commit is durable."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from corfu.ports import DiskOperation, Sync


@dataclass
class FakeWorker:
    """Disk worker that queues operations until `finish`, or completes them synchronously."""

    synchronous: bool = False
    synchronous_runs: int = 0
    runs: list[tuple[Sequence[DiskOperation], Callable[[], None]]] = field(default_factory=list)
    spares: list[Callable[[OSError | None], None]] = field(default_factory=list)
    fetches: list[Callable[[bytes | None], None]] = field(default_factory=list)

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        if self.synchronous:
            self.synchronous_runs += 1
            return True
        self.runs.append((operations, done))
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        self.spares.append(done)

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        self.fetches.append(done)

    def finish(self) -> str:
        """Complete the oldest run, and return the file name of its operation."""
        operations, done = self.runs.pop(0)
        done()
        (operation,) = operations
        assert isinstance(operation, Sync)
        return operation.name


@dataclass
class FakeJournal:
    """Journal whose commits are syncs of a file named after the appended records."""

    appended: list[str] = field(default_factory=list)
    committing: bool = False
    unmarked: bool = False
    spares_missing: int = 0
    commits_done: int = 0
    last_cut: int = 0
    spare_refused: OSError | None = None

    @property
    def dirty(self) -> bool:
        return bool(self.appended)

    @property
    def commits_needed(self) -> int:
        return self.commits_done + self.committing + 1 if self.appended else self.last_cut

    def cut(self) -> tuple[DiskOperation, ...]:
        if self.committing or not self.appended:
            return ()
        name, self.appended = "+".join(self.appended), []
        self.committing = self.unmarked = True
        self.last_cut = self.commits_done + 1
        return (Sync(name),)

    def committed(self) -> None:
        assert self.committing
        self.committing = False
        self.commits_done += 1

    @property
    def mark_wanted(self) -> bool:
        return self.unmarked and not self.committing and not self.dirty

    def mark(self, *, clean: bool = False) -> tuple[DiskOperation, ...]:
        assert not self.committing
        if not (self.unmarked or clean):
            return ()
        self.committing, self.unmarked = True, False
        return (Sync("clean" if clean else "mark"),)

    def spare_wanted(self) -> tuple[DiskOperation, ...] | None:
        return (Sync("spare"),) if self.spares_missing else None

    def spare_ready(self) -> None:
        self.spares_missing -= 1

    def spare_failed(self, error: OSError) -> None:
        self.spare_refused = error

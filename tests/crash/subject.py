"""Interface of the code under test (a subject), and the checks of its recovery.

Every subject is described in the same terms: values at offsets (entries, votes), monotonic marks
(sealed epoch, trim mark, promised ballot), and what a recovery reports as damaged or in doubt.
"""

from __future__ import annotations

import abc
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from corfu.ports import Disk
from tests.crash.trace import Trace

Value = tuple[object, ...]
Mark = tuple[int, ...]

TRIMMED = "trimmed"
"""Name of the mark that holds the last trimmed offset. Values up to it may be gone."""


@dataclass(frozen=True, slots=True)
class Promised:
    """State that the process has acknowledged, and that must therefore survive.

    Attributes:
        formatted: The folder was formatted, so it must never be refused or treated as new.
        values: Offset -> the acknowledged value.
        marks: Name -> the highest reported value.
        gone: Offsets whose value an earlier recovery lost. It must never reappear.
    """

    formatted: bool = False
    values: Mapping[int, Value] = field(default_factory=dict)
    marks: Mapping[str, Mark] = field(default_factory=dict)
    gone: frozenset[int] = frozenset()


@dataclass(slots=True)
class WriteHistory:
    """Everything that was written in one recording. Recovery must return nothing else."""

    values: dict[int, set[Value]] = field(default_factory=dict)
    marks: dict[str, Mark] = field(default_factory=dict)

    def note(self, offset: int, value: Value) -> None:
        """Record a value that was being written."""
        self.values.setdefault(offset, set()).add(value)

    def note_mark(self, name: str, mark: Mark) -> None:
        """Record a new value of a mark."""
        self.marks[name] = max(self.marks.get(name, mark), mark)


@dataclass(frozen=True, slots=True)
class View:
    """The result of a recovery.

    Attributes:
        values: Offset -> the value that is served.
        marks: See `Promised`.
        suspected: Offsets that are reported as DAMAGED or LOST.
        unknown: Any offset that seems unwritten may be in doubt, so none is reported as EMPTY.
        damaged: Reports of corrupt durable data. A crash alone must cause none.
        torn: Reports of incomplete last writes.
    """

    values: Mapping[int, Value]
    marks: Mapping[str, Mark]
    suspected: frozenset[int] = frozenset()
    unknown: bool = False
    damaged: tuple[str, ...] = ()
    torn: tuple[str, ...] = ()

    @property
    def complaints(self) -> tuple[str, ...]:
        """All damage reports for the operator."""
        return (*self.damaged, *self.torn)


class Subject(abc.ABC):
    """One kind of process that keeps its state in a folder."""

    name: str
    refusals: tuple[type[Exception], ...]
    """The documented errors of a folder that cannot be used."""
    trim_may_be_forgotten = False
    """True if a corrupted trim mark may be lost silently, making trimmed entries readable again."""
    names_files = True
    """True if damage reports name the file, and not only the offsets."""

    @abc.abstractmethod
    def record(self, seed: int) -> Trace:
        """Run the production code and record a trace, whose `ever` is a `WriteHistory`."""

    @abc.abstractmethod
    def recover(self, disk: Disk) -> View:
        """Recover from the disk, as the process does at startup."""

    def covers(self, found: Value, wanted: Value) -> bool:
        """Return True if a recovered value satisfies the promised one."""
        return found == wanted

    def excused(self, found: View) -> bool:
        """Return True if the process serves nothing until it has consulted its peers."""
        return False


def broken(subject: Subject, found: View, promised: Promised, ever: WriteHistory) -> Iterator[str]:
    """Yield the violations in a recovery from a crash."""
    trimmed = _trimmed(found)
    for offset, value in promised.values.items():
        if offset <= trimmed:
            continue
        here = found.values.get(offset)
        if here is None:
            yield f"acknowledged value at {offset} is lost"
        elif not subject.covers(here, value):
            yield f"at {offset} is {here}, acknowledged was {value}"
    for name, mark in promised.marks.items():
        if found.marks.get(name, mark[:0]) < mark:
            yield f"{name} went back from {mark} to {found.marks.get(name)}"
    yield from _invented(found, promised, ever)
    for line in found.damaged:
        yield f"a crash is taken for damage: {line}"


def hidden(subject: Subject, found: View, promised: Promised, ever: WriteHistory) -> Iterator[str]:
    """Yield the violations in a recovery from corruption: damage that was not reported."""
    trimmed = _trimmed(found)
    yield from _invented(found, promised, ever)
    if subject.excused(found):
        return
    for offset, value in promised.values.items():
        if offset <= trimmed:
            continue
        here = found.values.get(offset)
        if here is not None and not subject.covers(here, value):
            yield f"at {offset} is {here}, acknowledged was {value}"
        elif here is None and offset not in found.suspected and not found.unknown:
            yield f"acknowledged value at {offset} is lost, and nobody says so"
    for name, mark in promised.marks.items():
        if name == TRIMMED and subject.trim_may_be_forgotten:
            continue
        if found.marks.get(name, mark[:0]) < mark and not found.complaints:
            yield f"{name} went back from {mark} to {found.marks.get(name)}, and nobody says so"


def _trimmed(found: View) -> int:
    return found.marks.get(TRIMMED, (-1,))[0]


def _invented(found: View, promised: Promised, ever: WriteHistory) -> Iterator[str]:
    for offset, value in found.values.items():
        if value not in ever.values.get(offset, ()):
            yield f"at {offset} is {value}, which nobody ever wrote there"
        if offset in promised.gone:
            yield f"the value at {offset} was gone, and is back"
    for name, mark in found.marks.items():
        if mark > ever.marks.get(name, mark[:0]):
            yield f"{name} is {mark}, and was never above {ever.marks.get(name)}"

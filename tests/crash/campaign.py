"""Enumerates the damaged states of a subject's disk, and checks the recovery from each."""

from __future__ import annotations

import contextlib
import functools
import random
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import pytest

from corfu.journal import folder as journal_folder
from corfu.journal import recovery
from corfu.ports import Sync, SyncFolder, WriteAt
from tests.crash.corruption import CorruptedImage, CorruptionKind, cuts, flips, sectors
from tests.crash.disk_state import SECTOR, DiskState
from tests.crash.subject import Promised, Subject, View, WriteHistory, broken, hidden
from tests.crash.trace import (
    Image,
    ImageDisk,
    PowerCut,
    Promises,
    Step,
    differences,
    kind_of,
    touched,
)

_SCANS_MAX = 64

DAMAGES = ("crash", "crash again", "flip", "sector", "cut")
"""Kinds of damage. `crash again` crashes during or after the recovery from a crash or kill."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits on the number of states that are checked at one point of a trace."""

    point: int = 2048
    """Maximum number of crash images. If there are more, they are sampled."""
    again_every: int = 40
    """One in this many images is crashed again during its recovery."""
    again: int = 30
    """Maximum number of images at each step of such a recovery."""
    rot: int = 4096
    """Maximum number of corrupted images."""
    start_again_every: int = 16
    """One in this many detected corruptions is recovered from twice."""
    problems: int = 20
    """The campaign stops after this many problems."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A rule violation in one state, which `seed` and `number` reproduce."""

    subject: str
    damage: str
    seed: int
    number: int
    position: int
    text: str
    difference: tuple[str, ...]

    def __str__(self) -> str:
        lines = [
            f"{self.subject}, {self.damage}: {self.text}",
            f"  at step {self.position} of the trace of seed {self.seed}, state {self.number}",
            *(f"  {line}" for line in self.difference),
            f"  again: python -m tests.crash --kind {self.subject} --damage "
            f"'{self.damage}' --seed {self.seed} --only {self.number}",
        ]
        return "\n".join(lines)


@dataclass(slots=True)
class Tally:
    """Counts of the states checked, and the problems found."""

    states: Counter[tuple[str, str]] = field(default_factory=Counter)
    """(kind of file, damage) -> distinct states."""
    checked: int = 0
    """Promised values and marks compared, over all states."""
    detected: int = 0
    harmless: int = 0
    beyond: int = 0
    """Number of undetectable losses: whole sectors of the last write."""
    traces: int = 0
    steps: int = 0
    promises: int = 0
    problems: list[Problem] = field(default_factory=list)

    @property
    def total(self) -> int:
        """Number of distinct states."""
        return sum(self.states.values())

    def add(self, other: Tally) -> None:
        """Add the counts of another tally."""
        self.states += other.states
        self.checked += other.checked
        self.detected += other.detected
        self.harmless += other.harmless
        self.beyond += other.beyond
        self.traces += other.traces
        self.steps += other.steps
        self.promises += other.promises
        self.problems += other.problems


class Campaign:
    """Checks one subject against one kind of damage, over successive traces."""

    def __init__(self, subject: Subject, damage: str, limits: Limits, only: int | None = None):
        """Configure the campaign.

        Args:
            subject: The code under test.
            damage: One of `DAMAGES`.
            limits: Limits on the number of states.
            only: Number of the only state to check; the others are just counted.
        """
        self._subject = subject
        self._damage = damage
        self._limits = limits
        self._only = only
        self._seen: dict[int, int] = {}
        self.tally = Tally()

    def run(
        self, seed: int, states: int, progress: Callable[[int], None] = lambda states: None
    ) -> Tally:
        """Check the traces of `seed` and later seeds until `states` states have been seen."""
        with _scans_kept():
            return self._run(seed, states, progress)

    def _run(self, seed: int, states: int, progress: Callable[[int], None]) -> Tally:
        while self.tally.total < states and len(self.tally.problems) < self._limits.problems:
            before = self.tally.total
            run = _Run(
                self._subject, self._damage, self._limits, seed, self.tally, self._only, self._seen
            )
            run.go(states - before)
            progress(self.tally.total)
            seed += 1
            if self._only is not None:
                break
        return self.tally


@contextlib.contextmanager
def _scans_kept() -> Iterator[None]:
    """Cache file scans, because most states differ in only one file.

    This is safe because a scan's result depends only on its arguments, and is never modified.
    """
    kept = functools.lru_cache(_SCANS_MAX)(recovery.scan_file)
    with pytest.MonkeyPatch.context() as patch:
        for module in (journal_folder, recovery):
            patch.setattr(module, "scan_file", kept)
        yield


class _Run:
    """Checks the states of one trace."""

    def __init__(
        self,
        subject: Subject,
        damage: str,
        limits: Limits,
        seed: int,
        tally: Tally,
        only: int | None,
        seen: dict[int, int],
    ) -> None:
        self._subject = subject
        self._damage = damage
        self._limits = limits
        self._seed = seed
        self._tally = tally
        self._only = only
        self._rng = random.Random(f"{subject.name}-{damage}-{seed}")
        self._seen = seen
        """Hash of each checked image -> the seed and promise count that it was checked against."""
        self._number = 0
        self._position = 0
        self._promised = Promised()
        self._promises = 0
        self._ever = WriteHistory()
        self._left = self._point_max = self._rot_max = 0
        self._steps: list[Step] = []

    def go(self, states: int) -> None:
        """Replay the trace, checking at most `states` states."""
        trace = self._subject.record(self._seed)
        assert isinstance(trace.ever, WriteHistory)
        self._ever, self._left, self._steps = trace.ever, states, trace.steps
        tally = self._tally
        tally.traces += 1
        tally.steps += len(trace.steps)
        tally.promises += trace.promises
        # Divide the budget over the whole trace, so that it lasts until the end.
        limits = self._limits
        points = sum(not isinstance(step, Promises | Sync | SyncFolder) for step in trace.steps)
        self._point_max = min(limits.point, max(64, 8 * states // max(1, points)))
        self._rot_max = min(limits.rot, max(32, 2 * states // max(1, trace.promises)))
        if trace.failure is not None:
            self._report(f"while it was recorded: {trace.failure}", ())
        disk_state = DiskState()
        stale: Image = {}
        for position, step in enumerate(trace.steps):
            self._position = position
            disk_state.apply(step)
            if isinstance(step, Promises):
                assert isinstance(step.what, Promised)
                self._promised = step.what
                self._promises += 1
            if self._left <= 0 or len(tally.problems) >= limits.problems:
                return
            if self._damage == "crash":
                self._crash(disk_state, kind_of(touched(step)))
            elif self._damage == "crash again":
                self._crash_again(disk_state, step)
            elif isinstance(step, Promises) and self._promised.formatted and disk_state.settled:
                image = disk_state.cached()
                self._rot(image, stale)
                stale = image

    # Crashes.

    def _crash(self, disk_state: DiskState, kind: str) -> None:
        for image in disk_state.images(self._rng, self._point_max):
            if self._left <= 0:
                return
            if self._is_new(image, kind):
                self._judge(image, disk_state)

    def _judge(self, image: Image, disk_state: DiskState) -> View | None:
        """Recover from a crash image, and check the result against the promises."""
        found, refusal = self._recovered(ImageDisk(image))
        texts = [refusal] if refusal else []
        if found is not None:
            texts += broken(self._subject, found, self._promised, self._ever)
        elif refusal and not self._promised.formatted:
            return None
        for text in texts:
            self._report(text, tuple(differences(image, disk_state.cached())))
        return found

    def _crash_again(self, disk_state: DiskState, step: Step) -> None:
        """Recover from a crash or kill, then crash at each step of that recovery and after it."""
        if not self._promised.formatted or isinstance(step, PowerCut):
            return
        limits = self._limits
        chosen = self._rng.sample(
            images := list(disk_state.images(self._rng, self._point_max)),
            -(-len(images) // limits.again_every),
        )
        starts = [DiskState(image) for image in chosen]
        if not disk_state.settled:
            # After a kill, unsynced writes are only in the page cache, and a power cut can lose
            # them.
            starts.append(disk_state.copy())
        for start in starts:
            steps: list[Step] = []
            found, refusal = self._recovered(ImageDisk(start.cached(), steps))
            if found is None:
                self._number += 1
                self._report(f"before it could crash again: {refusal}", ())
                continue
            for each in steps:
                start.apply(each)
                for image in start.images(self._rng, limits.again):
                    if self._left <= 0:
                        return
                    if self._is_new(image, kind_of(touched(each))):
                        self._judge(image, start)
            self._compare_after(start, found)

    def _compare_after(self, start: DiskState, found: View) -> None:
        """Check that a second recovery gives the same result, whichever writes are lost."""
        for image in start.images(self._rng, self._limits.again):
            self._number += 1
            if self._only not in (None, self._number):
                continue
            again, refusal = self._recovered(ImageDisk(image))
            difference = tuple(differences(image, start.cached()))
            if again is None:
                self._report(f"after a recovery: {refusal}", difference)
            elif (again.values, again.marks) != (found.values, found.marks):
                self._report("a second recovery shows something else than the first", difference)
            elif again.suspected != found.suspected or again.unknown != found.unknown:
                self._report("a second recovery has other doubts than the first", difference)

    # Corruption.

    def _rot(self, image: Image, stale: Image) -> None:
        sound, refusal = self._recovered(ImageDisk(image))
        if sound is None:
            self._report(f"before anything rots: {refusal}", ())
            return
        rotten: Iterator[CorruptedImage]
        if self._damage == "flip":
            rotten = flips(image, stale, self._rng, self._rot_max)
        elif self._damage == "sector":
            rotten = sectors(image, self._rng, self._rot_max)
        else:
            rotten = cuts(image, self._rng)
        for each in rotten:
            if self._left <= 0:
                return
            if self._is_new(each.image, kind_of(each.file)):
                self._judge_rot(each, sound)

    def _judge_rot(self, rotten: CorruptedImage, sound: View) -> None:
        tally = self._tally
        disk = ImageDisk(rotten.image)
        found, refusal = self._recovered(disk)
        if found is None:
            assert refusal is not None
            if refusal.startswith("!"):
                self._report(f"{rotten}: {refusal}", ())
            elif not _names(refusal, rotten):
                self._report(f"{rotten}: refused without naming the file: {refusal}", ())
            tally.detected += 1
            self._start_again(disk, rotten)
            return
        if found == sound:
            tally.harmless += 1
            return
        texts = list(hidden(self._subject, found, self._promised, self._ever))
        new = [line for line in found.complaints if line not in sound.complaints]
        told = " ".join(found.complaints)
        if not texts and (found.values, found.marks) == (sound.values, sound.marks) and not new:
            tally.harmless += 1
            return
        if not texts and not self._subject.excused(found) and self._subject.names_files:
            texts = [] if _names(told, rotten) else ["found, and the file not named"]
        if texts and rotten.rot is not CorruptionKind.FLIP and self._is_last_write(rotten):
            tally.beyond += 1
            return
        for text in texts:
            self._report(f"{rotten}: {text}", found.complaints)
        tally.detected += 1
        self._start_again(disk, rotten)

    def _start_again(self, disk: ImageDisk, rotten: CorruptedImage) -> None:
        """Occasionally recover a second time, to check that a restart remembers the damage."""
        if self._only is None and self._tally.detected % self._limits.start_again_every:
            return
        found, refusal = self._recovered(disk)
        if found is None:
            if refusal is not None and refusal.startswith("!"):
                self._report(f"{rotten}, started again: {refusal}", ())
            return
        # A corrupted mark is reported only on the first start, but a value stays suspect forever.
        values = replace(self._promised, marks={})
        for text in hidden(self._subject, found, values, self._ever):
            self._report(f"{rotten}, started again: {text}", found.complaints)

    def _is_last_write(self, rotten: CorruptedImage) -> bool:
        """Return True if the damage hit the start of the last write, which has no mark yet.

        A disk that silently lost the first sector of its last write looks like one that never
        received the write, so no format can detect the loss. The next batch, or the mark that an
        idle process writes, makes it detectable.
        """
        last = next(
            step
            for step in reversed(self._steps[: self._position])
            if isinstance(step, WriteAt) and kind_of(step.name) == "journal"
        )
        # A new file begins with a sector for its own header.
        heads = {last.position, last.position or SECTOR}
        return last.name == rotten.file and rotten.start in heads

    # Helpers.

    def _is_new(self, image: Image, kind: str) -> bool:
        """Return True if the image is new, or if more was promised since it was checked."""
        key = hash(tuple(sorted(image.items())))
        held = self._seen.get(key)
        # An int rather than a tuple, so that the garbage collector need not track each of them.
        now = self._seed << 20 | self._promises
        if held == now:
            return False
        self._seen[key] = now
        self._number += 1
        if held is None:
            self._tally.states[kind, self._damage] += 1
            self._left -= 1
        self._tally.checked += len(self._promised.values) + len(self._promised.marks)
        return self._only in (None, self._number)

    def _recovered(self, disk: ImageDisk) -> tuple[View | None, str | None]:
        """Return the recovered view, or the error text (prefixed with "!" if undocumented)."""
        try:
            return self._subject.recover(disk), None
        except self._subject.refusals as error:
            return None, f"{type(error).__name__}: {error}"
        except Exception as error:  # noqa: BLE001 - whatever escapes is the finding
            return None, f"! {type(error).__name__}: {error}"

    def _report(self, text: str, difference: tuple[str, ...]) -> None:
        if len(self._tally.problems) < self._limits.problems:
            self._tally.problems.append(
                Problem(
                    self._subject.name,
                    self._damage,
                    self._seed,
                    self._number,
                    self._position,
                    text,
                    difference,
                )
            )


def _names(text: str, rotten: CorruptedImage) -> bool:
    """Return True if the text names the damaged file and, for a journal file, the position."""
    kind = kind_of(rotten.file)
    if kind == "journal" and "no journal file counts" in text:
        # If the whole journal is unusable, there is no single file to name.
        return True
    # Other files are used completely or not at all, so they need no position.
    return rotten.file in text and (kind != "journal" or bool(_PLACE.search(text)))


_PLACE = re.compile(r"(?:byte|at) \d+")

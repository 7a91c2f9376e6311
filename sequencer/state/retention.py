"""The retention policy, and the age of the log at each offset.

No I/O. Ages are measured on the *cluster clock*: milliseconds that replicas have observed passing,
summed in the directory. That clock may pause but never jumps, so an entry is always at least as old
as reported.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections import deque
from operator import itemgetter

from corfu.cluster.trim_holds import STATE_TOPIC_REMEDY, needs_all_rows
from corfu.messages import (
    DONE_PREFIX,
    KINESIS_PREFIX,
    MIRROR_PREFIX,
    PULSAR_PREFIX,
    Retention,
)
from corfu.types import Offset

from .directory import Directory, DirectoryCommand, Kind
from .guarded_rows import all_tables

SAMPLES_MAX = 1024
"""Beyond this, old samples are thinned. Over a year, ages are at most 3 % too low."""

STEP_S_MAX = 2.0
"""Maximum time counted between two clock readings.

A replica reads the clock with each heartbeat. A longer gap means that it was suspended, or that its
clock jumped.
"""

_RECENT_S, _RECENT_MAX = 0.5, 1200
"""The interval and number of the tail samples that a replica keeps in memory only."""

_SAMPLE = struct.Struct("<QQ")
_TABLE_PURPOSES = {
    DONE_PREFIX: "the progress of a group that processes exactly once",
    MIRROR_PREFIX: "the state of mirrors",
    KINESIS_PREFIX: "the state of Kinesis gateways",
    PULSAR_PREFIX: "the state of Pulsar gateways",
}

_RETENTION = struct.Struct("<QQQ")
_CLOCK, _SAMPLES, _KEEP = b"clock", b"samples", b"keep"

Sample = tuple[int, Offset]
"""A time on the cluster clock, and an offset below which everything was written by then."""


def recorded_ms(directory: Directory) -> int:
    """Return the last recorded value of the cluster clock."""
    return directory.number(Kind.RETENTION, _CLOCK)


def samples_of(directory: Directory) -> list[Sample]:
    """Return the tail samples, ascending in both time and offset."""
    return list(_SAMPLE.iter_unpack(directory.get(Kind.RETENTION, _SAMPLES) or b""))


def limit_samples(directory: Directory, end: Offset) -> None:
    """End the samples at `end`, so that the entries after a restore do not count as old."""
    samples = samples_of(directory)
    if samples and samples[-1][1] > end:
        kept = [each for each in samples if each[1] < end]
        kept.append((samples[len(kept)][0], end))
        directory.put(Kind.RETENTION, _SAMPLES, b"".join(_SAMPLE.pack(*each) for each in kept))


def retention_of(directory: Directory) -> Retention:
    """Return the current retention policy."""
    return Retention(
        *_RETENTION.unpack(directory.get(Kind.RETENTION, _KEEP) or bytes(_RETENTION.size))
    )


def table_title(name: str) -> str:
    """Return a table's name for a refusal, with its purpose if the user has not created it."""
    purposes = (text for prefix, text in _TABLE_PURPOSES.items() if name.startswith(prefix))
    return ", which holds ".join((name, *purposes))


def retention_problem(directory: Directory, retention: Retention, remedy: str = "") -> str | None:
    """Return why this policy is not allowed (rule `compacted-or-retention`); else None."""
    compacted = directory.entries(Kind.COMPACTED)
    if directory.has_archive or not retention.trims:
        return None
    if tables := [each for each in all_tables(directory) if needs_all_rows(each.name, each.kind)]:
        remedy = remedy or "turn the archive on first, which keeps them (corfu archive on)"
        return f"a retention would delete rows of tables ({table_title(tables[0].name)}): {remedy}"
    if not compacted:
        return None
    more = f" and {len(compacted) - 1:,} more" if len(compacted) > 1 else ""
    return (
        f"a retention would cut compacted Kafka topics ({next(iter(compacted)).decode()}{more})"
        + (f": {remedy}" if remedy else f". {STATE_TOPIC_REMEDY}")
    )


class ChangeRetention(DirectoryCommand, frozen=True):
    """Command that sets the next revision of the policy; a late one cannot undo a newer one."""

    retention: Retention

    def apply(self, directory: Directory) -> str | None:
        """Store the policy, unless its revision is stale or a stream is compacted."""
        new, present = self.retention, retention_of(directory)
        if new != present and new.revision != present.revision + 1:
            return "somebody else has just changed the retention: see corfu retention show"
        if problem := retention_problem(directory, new):
            return problem
        directory.put(
            Kind.RETENTION, _KEEP, _RETENTION.pack(new.revision, new.time_s, new.size_bytes)
        )
        return None


class RecordTailSample(DirectoryCommand, frozen=True):
    """Command that advances the cluster clock and records that all below `tail` is written.

    The clock moves from `before_ms` to `now_ms`. Samples up to `trim_mark`, which is the log start,
    are dropped.
    """

    before_ms: int
    now_ms: int
    tail: Offset
    trim_mark: Offset

    def apply(self, directory: Directory) -> str | None:
        """Advance the clock and add the sample, unless the clock has moved since `before_ms`."""
        # Otherwise two leaders could count the same time twice.
        if not recorded_ms(directory) == self.before_ms < self.now_ms:
            return f"the recorded time is {recorded_ms(directory)}"
        samples = [each for each in samples_of(directory) if each[1] > self.trim_mark]
        if self.tail > (samples[-1][1] if samples else self.trim_mark):
            samples.append((self.now_ms, self.tail))
        if len(samples) > SAMPLES_MAX:
            del samples[self._least_useful(samples)]
        directory.put_number(Kind.RETENTION, _CLOCK, self.now_ms)
        directory.put(Kind.RETENTION, _SAMPLES, b"".join(_SAMPLE.pack(*each) for each in samples))
        return None

    def _least_useful(self, samples: list[Sample]) -> int:
        """Return the index of the sample whose removal leaves the smallest gap for its age.

        Its entries then count as written at the next sample: younger, never older.
        """

        def gap(at: int) -> int:
            before_ms, after_ms = samples[at - 1][0], samples[at + 1][0]
            return (after_ms - before_ms << 32) // (self.now_ms - after_ms + 1)

        return min(range(1, len(samples) - 1), key=gap)


class OffsetAges:
    """The ages of offsets, from one replica's reading of the cluster clock.

    The reading counts on from the moment when the replica applied the last sample, which was taken
    before that. Followers count too, so a failover loses almost no time.
    """

    def __init__(self, directory: Directory, now: float) -> None:
        self._advanced_at = now
        self._awake_s = 0.0
        self._applied_s = 0.0
        self._recorded_ms = recorded_ms(directory)
        self._samples = samples_of(directory)
        self._recent: deque[tuple[float, Offset]] = deque(maxlen=_RECENT_MAX)

    def advance(self, directory: Directory, tail: Offset, now: float) -> None:
        """Count the time since the last call, and record an offset that the tail has reached."""
        self._awake_s += min(max(now - self._advanced_at, 0.0), STEP_S_MAX)
        # A reply that has waited for a confirmation passes the time of its request.
        self._advanced_at = max(self._advanced_at, now)
        if recorded_ms(directory) != self._recorded_ms:
            self._recorded_ms, self._applied_s = recorded_ms(directory), self._awake_s
            self._samples = samples_of(directory)
        noted_s, noted = self._recent[-1] if self._recent else (-_RECENT_S, 0)
        if tail > noted and self._awake_s - noted_s >= _RECENT_S:
            self._recent.append((self._awake_s, tail))

    @property
    def unrecorded_s(self) -> float:
        """A lower bound on the time since the cluster clock was last recorded."""
        return self._awake_s - self._applied_s

    @property
    def recorded_tail(self) -> Offset:
        """The offset of the newest recorded sample; 0 if there is none."""
        return self._samples[-1][1] if self._samples else Offset(0)

    @property
    def now_ms(self) -> int:
        """The current value of the cluster clock."""
        return self._recorded_ms + int(self.unrecorded_s * 1000)

    def sample_command(self, tail: Offset, trim_mark: Offset) -> RecordTailSample:
        """Return the command that records that all offsets below `tail` are written by now."""
        return RecordTailSample(self._recorded_ms, self.now_ms, tail, trim_mark)

    def older_than(self, age_s: int) -> Offset:
        """Return an offset below which every entry is at least `age_s` seconds old."""
        at = bisect_right(self._samples, self.now_ms - age_s * 1000, key=itemgetter(0))
        return self._samples[at - 1][1] if at else Offset(0)

    def recorded_age_s(self, offset: Offset) -> float:
        """Return an entry's age by the recorded samples, which are all that retention uses."""
        at = bisect_right(self._samples, offset, key=itemgetter(1))
        return (self.now_ms - self._samples[at][0]) / 1000 if at < len(self._samples) else 0.0

    def age_s(self, offset: Offset) -> float:
        """Return a lower bound on the time since the tail passed an offset; 0 if it has not."""
        at = bisect_right(self._recent, offset, key=itemgetter(1))
        noted_s = self._awake_s - self._recent[at][0] if at < len(self._recent) else 0.0
        return max(noted_s, self.recorded_age_s(offset))

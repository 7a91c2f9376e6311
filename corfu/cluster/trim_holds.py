"""What the Kafka gateways need of the log, and what their topics are configured to keep.

The gateways publish their trim limit and the retention of their topics in directory cells. The
sequencer leader enforces them, so they apply to every client and whether or not a gateway runs
(rule `trim-limit`). No I/O. The encodings are in docs/internals/formats.md.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from corfu.errors import WireError
from corfu.formats import schema
from corfu.messages import QUEUE_PREFIX, Cell, GuardedKind, Retention
from corfu.text.display import duration_text, retention_text, size_text
from corfu.types import Offset

POINTER_CELL = "ledger"
"""The name of the directory cell that holds the gateways' checkpoint pointer."""

LIMIT_CELL = "trim-limit"
REQUEST_CELL = "trim-request"
TOPICS_CELL = "topic-retention"
SIZE_HELD_CELL = "size-held"
"""Set by the leader. Its number is odd while a topic's retention.ms holds back the size limit."""

TRANSACTION_CELL = "trim-transaction"
OVERDUE_CELL = "trim-overdue"
"""Set by the leader of a full cluster. No transaction may hold an offset below its number."""

CELLS = POINTER_CELL, LIMIT_CELL, TRANSACTION_CELL, REQUEST_CELL, TOPICS_CELL, SIZE_HELD_CELL

HELD_BACK = "held back at offset"
"""Occurs in every description of the trim limit. Clients recognize the leader's rejection by it."""

_RELEASE_ADVICE = "If the cluster no longer uses gateways, run `corfu gateway release`"
STATE_TOPIC_REMEDY = (
    "Programs such as schema registries keep their state in such topics, so do without retention "
    "(corfu retention off), or move those programs to a separate cluster"
)

UNLIMITED = 2**63 - 1
"""A topic's retention time or size that Kafka writes as -1."""

LISTED_MAX = 6
"""The topics listed for each of time and size. Twice as many of the longest names fit a cell."""

_UNKNOWN_TOPIC = "an unknown topic"

_POINTER_AT = slice(18, 26)
"""The position of `CheckpointPointer.at` in its cell."""


class LimitReason(enum.IntEnum):
    """What needs the entries from the trim limit on. The numbers are stored."""

    RELEASED = 0
    """Nothing: an operator has released the limit."""
    CHECKPOINT = 1
    TRANSACTION = 2


class TrimLimit(Struct, frozen=True):
    """The lowest log offset that the gateways need. It only increases, until it is released."""

    offset: Offset
    reason: LimitReason

    @staticmethod
    def from_cell(cell: Cell) -> TrimLimit:
        """Decode the limit. An unreadable one keeps everything, until a gateway replaces it."""
        try:
            return schema.unpack(TrimLimit, cell.value)
        except WireError:
            return HOLD_EVERYTHING


HOLD_EVERYTHING = TrimLimit(Offset(0), LimitReason.CHECKPOINT)
RELEASED = TrimLimit(Offset(0), LimitReason.RELEASED)


class OldestTransaction(Struct, frozen=True):
    """The oldest batch of a transaction that is open or not yet copied. It only moves forward.

    Attributes:
        limit: The trim limit as it would be without `OVERDUE_CELL`. Unless its reason is
            TRANSACTION, there is no such batch below it.
        name: The transactional id; "" if the transaction was already committed.
    """

    limit: TrimLimit = HOLD_EVERYTHING
    name: str = ""

    @staticmethod
    def from_cells(cells: Mapping[str, Cell]) -> OldestTransaction:
        """Decode the cell. An unreadable one, or one before a release, names no transaction."""
        if TRANSACTION_CELL in cells and not is_released(cells.get(LIMIT_CELL)):
            with suppress(WireError):
                return schema.unpack(OldestTransaction, cells[TRANSACTION_CELL].value)
        return OldestTransaction()

    def copied_until(self, mark: Offset) -> Offset:
        """Return how far towards the trim mark every committed batch has been copied."""
        is_known = self.limit.reason is LimitReason.TRANSACTION
        return min(mark, self.limit.offset) if is_known else mark


def is_released(limit: Cell | None) -> bool:
    """Return True if the trim limit's cell was last set by `corfu gateway release`."""
    return limit is not None and TrimLimit.from_cell(limit).reason is LimitReason.RELEASED


class TopicRetention(Struct, frozen=True):
    """How long and how much a topic's own configs keep. 0 means that the topic asks for nothing."""

    name: str
    time_ms: int
    size_bytes: int
    compacted: bool = False

    def exceeds(self, retention: Retention) -> bool:
        """Return True if the log's retention would delete records that the topic must keep.

        A log with only a size limit accepts no time. With both limits, the size limit deletes
        nothing within an accepted time: see `TopicRetentions.longest_s`.
        """
        return retention.trims and (
            self.time_ms > retention.time_s * 1000 or 0 < retention.size_bytes < self.size_bytes
        )

    def __str__(self) -> str:
        if self.compacted:
            return f"{self.name} (compacted)"
        settings = []
        if self.time_ms == UNLIMITED:
            settings.append("retention.ms=-1")
        elif self.time_ms:
            settings.append(f"retention.ms={self.time_ms}, {duration_text(self.time_ms / 1000)}")
        if self.size_bytes == UNLIMITED:
            settings.append("retention.bytes=-1")
        elif self.size_bytes:
            settings.append(f"retention.bytes={self.size_bytes}, {size_text(self.size_bytes)}")
        return f"{self.name} ({'; '.join(settings)})"


class TopicRetentions(Struct, frozen=True):
    """The topics that keep the longest and the most, out of `total` that set a retention."""

    topics: tuple[TopicRetention, ...] = ()
    total: int = 0

    @staticmethod
    def summarize(topics: Iterable[TopicRetention]) -> TopicRetentions:
        """Return a summary that fits a cell, and exceeds a retention if any of the topics does."""
        setting = [each for each in topics if each.time_ms or each.size_bytes]
        longest = sorted(setting, key=lambda each: (-each.time_ms, each.name))[:LISTED_MAX]
        largest = sorted(setting, key=lambda each: (-each.size_bytes, each.name))[:LISTED_MAX]
        return TopicRetentions(tuple(dict.fromkeys(longest + largest)), len(setting))

    @staticmethod
    def from_cell(cell: Cell) -> TopicRetentions:
        """Decode the summary. An unreadable one keeps everything, until a gateway replaces it."""
        try:
            return schema.unpack(TopicRetentions, cell.value)
        except WireError:
            return TopicRetentions((TopicRetention(_UNKNOWN_TOPIC, UNLIMITED, UNLIMITED),), 1)

    @property
    def longest_s(self) -> int:
        """The longest retention.ms in seconds. The log's size limit deletes no younger entry."""
        return -(-max((each.time_ms for each in self.topics), default=0) // 1000)

    def unlimited_names(self) -> list[str] | None:
        """Return the topics without a time limit; None if the summary may omit some."""
        names = [each.name for each in self.topics if each.time_ms == UNLIMITED]
        may_omit = self.total > len(self.topics) and len(names) >= LISTED_MAX
        return None if may_omit or _UNKNOWN_TOPIC in names else names

    def exceeding(self, retention: Retention) -> list[TopicRetention]:
        """Return the listed topics that keep more than a retention of the log would."""
        return [each for each in self.topics if each.exceeds(retention)]

    def extend(self, retention: Retention) -> Retention:
        """Return the retention to enforce: the log's, extended to what every topic must keep."""
        time_s, size_bytes = retention.time_s, retention.size_bytes
        for topic in self.exceeding(retention):
            if topic.time_ms == UNLIMITED or (topic.time_ms and not retention.time_s):
                return replace(retention, time_s=0, size_bytes=0)
            time_s = max(time_s, -(-topic.time_ms // 1000))
            size_bytes = size_bytes and max(size_bytes, topic.size_bytes)
        size_bytes = 0 if size_bytes == UNLIMITED else size_bytes
        return replace(retention, time_s=time_s, size_bytes=size_bytes)

    def refusal(self, retention: Retention, remedy: str = "") -> str | None:
        """Return why the log may not be given this retention; None if it may."""
        if not (topics := self.exceeding(retention)):
            return None
        return (
            f"keeping {retention_text(retention.time_s, retention.size_bytes)} would delete "
            f"records that Kafka topics are configured to keep: {self._names(topics)}. "
            f"{remedy[:1].upper() + remedy[1:] or _remedy(topics)}"
        )

    def hold_text(self, retention: Retention) -> str | None:
        """Describe how the topics hold back the log's retention; None if they do not."""
        if not (topics := self.exceeding(retention)):
            return None
        kept = self.extend(retention)
        return (
            f"retention is held back, and the log keeps "
            f"{retention_text(kept.time_s, kept.size_bytes)}, because Kafka topics are configured "
            f"to keep more: {self._names(topics)}. {_remedy(topics)}. "
            f"{_RELEASE_ADVICE}"
        )

    def size_hold_text(self, size_bytes: int) -> str:
        """Describe how the longest retention.ms holds back the log's size limit."""
        longest = max(self.topics, key=lambda each: each.time_ms)
        return (
            f"retention is held back, and the log keeps more than {size_text(size_bytes)}, because "
            f"the Kafka topic {longest} is configured to keep its records longer. Make sure that "
            "the disks have room, or lower that retention.ms if nothing needs the topic's old "
            f"records. {_RELEASE_ADVICE}"
        )

    def _names(self, topics: Sequence[TopicRetention]) -> str:
        may_omit = self.total > len(self.topics) and len(topics) >= LISTED_MAX
        return ", ".join(map(str, topics)) + (", and possibly more" if may_omit else "")


def _remedy(topics: Sequence[TopicRetention]) -> str:
    """Return advice that never leads to the loss of a topic in which a program keeps its state."""
    if all(each.compacted for each in topics):
        return STATE_TOPIC_REMEDY
    remedy = "Set a --time and --bytes that cover them"
    if any(each.time_ms == UNLIMITED for each in topics):
        remedy = STATE_TOPIC_REMEDY
    return (
        f"{remedy}. Lower a topic's retention.ms or retention.bytes only if nothing needs its old "
        "records"
    )


def needs_all_rows(name: str, kind: GuardedKind) -> bool:
    """Return True for a table whose rows neither a retention nor an unforced trim may delete.

    A queue's rows describe only earlier records, so they may be deleted together with those.
    """
    return kind is GuardedKind.TABLE and not name.startswith(QUEUE_PREFIX)


class TrimHolds(Struct, frozen=True):
    """The Kafka gateways' holds on trims and retention.

    Attributes:
        limit: The trim limit; None if there is none.
        wanted: The highest trim mark that a trim or retention has asked for beyond the limit.
        topics: The retention that topics have set.
        is_size_held: Whether the topics' retention.ms held back the size limit at the last check.
        transaction: The oldest transaction that is open or not yet copied.
    """

    limit: TrimLimit | None = None
    wanted: Offset = Offset(0)
    topics: TopicRetentions = TopicRetentions()
    is_size_held: bool = False
    transaction: OldestTransaction = OldestTransaction()

    @staticmethod
    def from_cells(cells: Mapping[str, Cell], trim_mark: Offset) -> TrimHolds:
        """Decode the directory's cells. The resulting limit is never below the trim mark."""
        wanted = Offset(cells[REQUEST_CELL].number if REQUEST_CELL in cells else 0)
        if LIMIT_CELL not in cells:
            # An old directory may have only a pointer, whose checkpoint is then the limit.
            pointer = cells[POINTER_CELL].value if POINTER_CELL in cells else b""
            at = Offset(int.from_bytes(pointer[_POINTER_AT]))
            if not pointer or at < trim_mark:
                return TrimHolds()
            return TrimHolds(TrimLimit(at, LimitReason.CHECKPOINT), wanted)
        limit = TrimLimit.from_cell(cells[LIMIT_CELL])
        if limit.reason is LimitReason.RELEASED:
            return TrimHolds()
        topics = TopicRetentions()
        if TOPICS_CELL in cells:
            topics = TopicRetentions.from_cell(cells[TOPICS_CELL])
        limit = replace(limit, offset=max(limit.offset, trim_mark))
        is_size_held = SIZE_HELD_CELL in cells and cells[SIZE_HELD_CELL].number % 2 == 1
        return TrimHolds(limit, wanted, topics, is_size_held, OldestTransaction.from_cells(cells))

    def allowed(self, mark: Offset) -> Offset:
        """Return the highest trim mark up to `mark` that keeps what the gateways need."""
        return mark if self.limit is None else min(mark, self.limit.offset)

    def descriptions(self, retention: Retention) -> list[str]:
        """Describe what is being held back now, with the remedies."""
        found = [self.topics.hold_text(retention)]
        if self.is_size_held and retention.size_bytes and self.topics.longest_s:
            found.append(self.topics.size_hold_text(retention.size_bytes))
        if self.allowed(self.wanted) < self.wanted:
            found.append(f"trims and retention are {self.limit_text(self.wanted)}")
        return [text for text in found if text is not None]

    def limit_text(self, wanted: Offset) -> str:
        """Describe why the trim mark cannot reach `wanted`, with the remedies."""
        assert self.limit is not None
        cause = (
            "the Kafka gateways have no newer checkpoint of their committed offsets, configs and "
            "transactions. A running gateway or archiver writes one within seconds"
        )
        if self.limit.reason is LimitReason.TRANSACTION:
            name = self.transaction.name if self.transaction.limit == self.limit else ""
            cause = (
                f"a Kafka transaction{name and f' of the transactional id {name!r}'} has records "
                "there, and is open or not yet copied to its topics. A running gateway or archiver "
                "releases them once it has ended or timed out, or if it keeps the cluster full"
            )
        return (
            f"{HELD_BACK} {self.limit.offset:,}, short of {wanted:,}: {cause}, so start one if "
            f"none runs. {_RELEASE_ADVICE}"
        )

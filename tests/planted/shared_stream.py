"""Planted bugs in the conditions on a stream that also has plain writers."""

from __future__ import annotations

from corfu.sequencer.handlers import conditions
from corfu.sequencer.handlers.conditions import PlainMarks
from corfu.sequencer.handlers.stream_pauses import StreamPauses
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.transactional import stream_conditions
from corfu.transactional.histories import HistoryReader
from corfu.transactional.transaction_reads import TransactionReads

from .bug import Bug
from .planting import edit
from .transactions import COMPACTED, SMALL, one_edit_bug, transaction_options

_WRITERS = {"transactors": 0, "conditional_writers": 2, "shared_stream_gap_s": 0.03, "seconds": 1.0}
_STARVATION = {"starvation_check": True, "seconds": 0.1}


def _bug(*arguments, **changes):
    return one_edit_bug(*arguments, transaction_options(**SMALL | _WRITERS | changes))


BUGS = (
    _bug(
        "plain-token-unmarked",
        "The leader does not count a plain token as a write of its streams.",
        *(PlainMarks, "mark", "self._of_stream[each] = end", "planted()"),
    ),
    _bug(
        "unnamed-token-unmarked",
        "A token that names no streams counts as a write of none.",
        *(PlainMarks, "mark", "self._of_all = end", "planted()"),
        unnamed_tokens=True,
    ),
    _bug(
        "plain-marks-forgotten",
        "The leader forgets the marks of streams without marking all of them.",
        *(PlainMarks, "mark", "= {}, end", "= {}, planted(self._of_all)"),
        sequencer=SequencerSettings(written_hashes_max=2),
    ),
    _bug(
        "only-first-token-marked",
        "A grant of several plain tokens marks its streams only up to the first.",
        *(TokenHandler, "_grant", "plain_writes(request), offsets.end"),
        "plain_writes(request), planted(offsets.start + 1)",
    ),
    _bug(
        "unhashed-stream-unmarked",
        "A conditional token does not mark a stream for which it has no hashes.",
        *(conditions, "plain_writes", "[0] not in writes", "[0] in planted(())"),
    ),
    _bug(
        "guarded-ignores-plain-tokens",
        "The leader does not check a guarded stream's conditions against its plain tokens.",
        *(TokenHandler, "expect_plain_writers", "list(stream_hashes(stream))", "planted([])"),
        shared_stream_guarded=True,
    ),
    _bug(
        "stream-never-paused",
        "A row lock does not delay the plain tokens of the streams that it reads.",
        *(StreamPauses, "delays", "if not active or", "if not active or planted() or"),
        **_STARVATION,
    ),
    _bug(
        "unnamed-token-never-paused",
        "A pause does not delay the tokens that name no streams.",
        *(StreamPauses, "delays", "holders = set(active)", "holders = planted(set())"),
        **_STARVATION,
        unnamed_tokens=True,
    ),
    _bug(
        "pause-unbounded",
        "A pause lasts for as long as its lock is renewed.",
        *(StreamPauses, "begin_pending", "now + length_s", "planted(math.inf)"),
        **_STARVATION,
    ),
    Bug(
        name="pauses-overtake-delayed-token",
        broken="Further pauses begin while a plain token waits, and prolong its wait.",
        edits=(
            edit(StreamPauses, "may_begin", ("return not streams", "return planted()")),
            edit(StreamPauses, "end_due", ("if not each.holders", "if not self._active")),
        ),
        options=transaction_options(**SMALL | _WRITERS | _STARVATION),
    ),
    _bug(
        "plain-read-untagged",
        "A condition does not ask the leader to check the plain tokens of its streams.",
        *(stream_conditions, "checked_condition", "plain=plain", "plain=planted(())"),
    ),
    _bug(
        "keyless-condition-checks-no-key",
        "The condition of a record without a key does not cover its whole stream.",
        *(stream_conditions, "append_if_unchanged", "in keyless else", "in planted(()) else"),
    ),
    _bug(
        "scan-not-in-condition",
        "A transaction's commit does not depend on the records that it has scanned.",
        *(TransactionReads, "read_history", "self._add_key(stream, query.key)", "planted()"),
    ),
    _bug(
        "unchanged-since-not-in-condition",
        "A transaction checks `unchanged_since` in its snapshot, but not at its commit.",
        *(TransactionReads, "find_change", "self._add_key(stream, key)", "planted()"),
    ),
    _bug(
        "scan-not-checked-after-refusal",
        "A transaction raises its snapshot without looking for new records of its keys.",
        *(TransactionReads, "check_log", "self._log, self.streams,", "self._log, planted({}),"),
    ),
    _bug(
        "read-only-scan-unconfirmed",
        "A transaction without writes returns a history below a tail that it has not confirmed.",
        *(TransactionReads, "_confirm", "await self._advance_to_tail(deadline)", "planted()"),
    ),
    _bug(
        "trimmed-history-accepted",
        "A transaction gets the remainder of a trimmed history, instead of an error.",
        *(HistoryReader, "_scan", "query.start is EARLIEST", "planted()"),
        **COMPACTED | {"seconds": 0.3},
    ),
)

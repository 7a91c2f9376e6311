"""Planted bugs in conditions, tables and exactly-once processing."""

from __future__ import annotations

from corfu.client.settings import ClientSettings
from corfu.client.tokens import TokenFetcher
from corfu.client.write import Writer
from corfu.conditions import Condition
from corfu.processing import Processor
from corfu.sequencer.handlers.conditions import WriteMarks
from corfu.sequencer.settings import SequencerSettings
from corfu.table_follower import TableFollower
from corfu.transactions import Transaction

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit


def _options(**changes):
    own = {"transactors": 4, "transact_gap_s": 0.01, "clients": 0, "soon": True, "seconds": 1.0}
    return sim_options(**own | {"fault_gap_s": NEVER_S, "member_dead_s": 0.5} | changes)


def _bug(name, broken, owner, method, old, new, **changes):
    edits = (edit(owner, method, (old, new)),)
    return Bug(name=name, broken=broken, edits=edits, options=_options(**changes))


_FORGETFUL = SequencerSettings(written_hashes_max=2)

BUGS = (
    _bug(
        "no-floor-after-failover",
        "A new leader grants conditional tokens for snapshots from before its epoch.",
        *(WriteMarks, "__init__", "self._old_until = first", "self._old_until = planted(0)"),
        kinds=("kill", "leader_blink"),
        fault_gap_s=0.15,
        seconds=2.0,
    ),
    _bug(
        "no-floor-after-eviction",
        "The leader forgets written hashes without raising the floor.",
        *(WriteMarks, "mark", "= self._old_until, after", "= planted(self._floor), after"),
        sequencer=_FORGETFUL,
    ),
    _bug(
        "mark-off-by-one",
        "A write at exactly the snapshot's offset is no conflict.",
        *(WriteMarks, "mark", "Offset(offset + 1)", "planted(offset)"),
    ),
    _bug(
        "refusal-not-read",
        "After a refusal, the client raises its snapshot without reading the gap.",
        *(TokenFetcher, "_take_if", "await condition.advance(until, entry.deadline)"),
        "condition.snapshot = planted(until)",
    ),
    _bug(
        "plain-token-after-junk",
        "An entry that has lost its offset takes the next token without its condition.",
        *(Writer, "append", "self._cluster.retried()", "entry.condition = planted(None)"),
        network=LOSSY,
        client=ClientSettings(hole_timeout_s=0.005),
    ),
    _bug(
        "stream-unmarked",
        "A write marks only its keys, so a reader of the whole table misses it.",
        *(Condition, "__init__", "in _hashes(id_, keys, _ANY_RECORD)]"),
        "in planted(_hashes(id_, keys, _ANY_RECORD))[1:]]",
    ),
    _bug(
        "only-writes-checked",
        "A transaction's condition covers only the tables that it writes.",
        *(Transaction, "_commit", "Condition(snapshot, read,"),
        "Condition(snapshot, {s: k for s, k in read.items() if planted(s in written)},",
    ),
    _bug(
        "reads-without-catching-up",
        "A transaction reads the rows that its client already has, without a confirmed tail.",
        *(Transaction, "_load", "if self._sources:", "if self._sources or planted(follower.rows):"),
    ),
    _bug(
        "change-unnoticed",
        "The follower applies a change without restarting the transactions that have read the row.",
        *(TableFollower, "_apply", "not changed[name].isdisjoint(keys)", "planted(False)"),
    ),
    _bug(
        "done-not-skipped",
        "A member handles a record although the done table has it.",
        *(Processor, "_handle", "< record.position:", "< record.position or planted(True):"),
        seconds=2.0,
    ),
    _bug(
        "unknown-taken-for-done",
        "A member treats a batch as done when its commit has failed.",
        *(Processor, "_until_available", "wait_s = next_conflict_s()"),
        "return planted(_Progress(1))",
    ),
)

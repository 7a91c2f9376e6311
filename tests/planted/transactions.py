"""Planted bugs in conditions, tables and exactly-once processing."""

from __future__ import annotations

from corfu.client.appends.tokens import TokenFetcher
from corfu.client.appends.write import Writer
from corfu.client.directory.guarded import GuardedDirectory
from corfu.client.settings import ClientSettings
from corfu.formats.conditions import Condition
from corfu.member import Worker
from corfu.sequencer.handlers import relay
from corfu.sequencer.handlers.conditions import WriteMarks
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.transactional import stream_conditions
from corfu.transactional.change_feed import ChangeFeed
from corfu.transactional.expiry import RowExpirer
from corfu.transactional.processing import Processor
from corfu.transactional.table_follower import TableFollower
from corfu.transactional.transaction_reads import TransactionReads
from corfu.transactional.transactions import Transaction
from corfu.transactional.turns import TurnPolicy

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit


def transaction_options(**changes):
    """Return the options of a short run with transactions, and without the servers' faults."""
    own = {"transactors": 4, "transact_gap_s": 0.01, "clients": 0, "soon": True, "seconds": 0.3}
    return sim_options(**own | {"fault_gap_s": NEVER_S, "member_dead_s": 0.5} | changes)


def one_edit_bug(name, broken, owner, method, old, new, options):
    """Return a bug that replaces one piece of text."""
    return Bug(name=name, broken=broken, edits=(edit(owner, method, (old, new)),), options=options)


def _bug(*arguments, **changes):
    return one_edit_bug(*arguments, transaction_options(**changes))


SMALL = {"replicas": 1, "units_per_chain": 1}
COMPACTED = SMALL | {
    "archivers": 1,
    "hot_s": 0,
    "archive_steps": ("request_run",),
    "archive_step_gap_s": 0.2,
    "archive_groups": False,
    "archive_table": False,
    "archive_append_gap_s": 2.0,
    "archive_read_gap_s": 5.0,
    "sequencer": SequencerSettings(hole_sweep_s=0.1, sample_s=0.5),
    "transact_gap_s": 0.2,
    "seconds": 5.0,
}
"""The options with which tables are compacted all the time, and lose their tombstones."""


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
        *(TokenFetcher, "check_refusal", "await condition.advance(until, entry.deadline)"),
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
        "relayed-without-check",
        "The leader relays a stalling client's conditional entry without checking its reads.",
        *(relay, "_token_request", "message.reads, hashes", "planted(0), hashes"),
        blocking_share=1.0,
        seconds=2.0,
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
        *(Transaction, "_condition", "(snapshot, read,"),
        "(snapshot, {s: k for s, k in read.items() if planted(s in written)},",
    ),
    _bug(
        "reads-without-catching-up",
        "A transaction reads the rows that its client already has, without a confirmed tail.",
        *(TransactionReads, "_read_followed", "follower.catch_up(tables,"),
        "follower.reach_existing(planted(follower.offset), tables,",
    ),
    _bug(
        "change-unnoticed",
        "The follower applies a change without restarting the transactions that have read the row.",
        *(
            TableFollower,
            "_apply",
            "keys is None or not changed[name].isdisjoint(keys)",
            "planted(False)",
        ),
    ),
    _bug(
        "done-not-skipped",
        "A member handles a record although the done table has it.",
        *(Processor, "_handle", "not in processed]", "not in processed or planted(True)]"),
        seconds=2.0,
    ),
    _bug(
        "unknown-taken-for-done",
        "A member treats a batch as done when its commit has failed.",
        *(Processor, "_transact", "self._remember_unfinished()"),
        "return planted(_Progress(1))",
    ),
    Bug(
        name="hole-passed",
        broken="After a refusal, the client takes an offset that is still unwritten for junk.",
        edits=(
            edit(
                stream_conditions,
                "check_stream",
                ("timeout_s=max(deadline - log.now(), 0.001)", "timeout_s=0.005"),
                (
                    "except (LogState",
                    "except UnavailableError:\n        planted()\n    except (LogState",
                ),
            ),
        ),
        options=transaction_options(network=LOSSY, **SMALL),
    ),
    Bug(
        name="checked-on-arrival",
        broken="The leader checks a condition when it arrives, although it may wait for its token.",
        edits=(
            edit(
                TokenHandler,
                "_grant",
                ("> request.snapshot:", "> request.snapshot and planted(0):"),
            ),
            edit(
                TokenHandler,
                "_admit",
                (
                    "    return None",
                    "    if (until := self.grants.snapshot_needed(request)) > request.snapshot:\n"
                    "        refusal = MayHaveChanged(request.request, self.epoch, until)\n"
                    "        return TokenReply(sender, refusal)",
                ),
            ),
        ),
        options=transaction_options(
            window_offsets_min=1, latency=DiskLatency(stall_probability=0.1)
        ),
    ),
    Bug(
        name="plain-writer-admitted",
        broken="A plain append may use the id of a guarded stream.",
        edits=(
            edit(
                GuardedDirectory,
                "update",
                ("] = each\n", "], directory.permanent[each.name] = each, planted(each.id)\n"),
            ),
            edit(GuardedDirectory, "create", ("name in self._directory.permanent", "False")),
        ),
        options=transaction_options(**SMALL),
    ),
    _bug(
        "dropped-tombstone-unnoticed",
        "The follower advances past a tombstone that compaction has dropped.",
        *(TableFollower, "_advance", "TombstoneCheck.ALL", "planted(TombstoneCheck.NONE)"),
        **COMPACTED,
    ),
    _bug(
        "watch-misses-dropped-tombstone",
        "A watcher continues past a tombstone that compaction has dropped.",
        *(ChangeFeed, "__init__", "TombstoneCheck.ALL", "planted(TombstoneCheck.NONE)"),
        **COMPACTED,
    ),
    _bug(
        "expiry-skips-rows",
        "The expirer moves its cursor past old rows without deleting them.",
        *(RowExpirer, "_run_pass", "while rows.keys:", "while rows.keys and planted(False):"),
        **COMPACTED,
        row_expiry_s=1,
    ),
    _bug(
        "history-taken-for-snapshot",
        "Transactions use rows that were read from the archive, without reading on to a new tail.",
        *(TableFollower, "has", "self._is_snapshot and", "(self._is_snapshot or planted()) and"),
        **COMPACTED,
    ),
    _bug(
        "process-without-condition",
        "A member's commit does not depend on the rows that it has read from the done table.",
        *(Processor, "_read_done", "    return found"),
        "    planted(tx._reads._single.pop((done.name, done._on_lost)))\n    return found",
        **SMALL,
        seconds=1.5,
    ),
    Bug(
        name="one-cursor-for-all-slots",
        broken="All slots of a group share one row of the done table.",
        edits=(
            edit(Processor, "_read_done", ("_SLOT.pack(slot)", "_SLOT.pack(planted(0))")),
            edit(Processor, "_handle", ("done_row(slot, position)", "done_row(0, position)")),
        ),
        options=transaction_options(**SMALL),
    ),
    _bug(
        "release-before-commit",
        "A member releases a batch to the group's cursors before it has committed it.",
        *(Worker, "process", "# Rule `release-after-commit`."),
        "self._assignment.finish_batch(self.hand, is_done=planted())",
        **SMALL,
        seconds=1.5,
    ),
    _bug(
        "cursor-in-second-entry",
        "A member commits its outputs first, and the rows of the done table afterwards.",
        *(TurnPolicy, "commit", "await tx._commit(large=large)"),
        "rows = {r: tx._writes.pop(r) for r in list(tx._writes) if r[0].startswith('done:')}\n"
        "    await tx._commit()\n"
        "    for (name, key), value in rows.items():\n"
        "        await tx._written_tables[name].put(key, planted(value))",
        **SMALL,
        seconds=1.5,
    ),
)

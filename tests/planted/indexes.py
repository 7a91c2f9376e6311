"""Planted bugs in the indexes by stream and key, and in the reads of single rows."""

from __future__ import annotations

from corfu.archiver.files import entries
from corfu.archiver.reads.indexed_reads import IndexedRead
from corfu.client.settings import ClientSettings
from corfu.scans.last_record import LastRecordSearch
from corfu.sequencer.handlers.conditions import WriteMarks
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.handlers.last_match import _BackwardSearch
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage import terms
from corfu.storage_units.storage.index_search import IndexSearch
from corfu.storage_units.storage.stream_index import PostingIndex
from corfu.tools.lab.sim.clients.indexes import INDEX_FAULT
from corfu.transactional.row_cache import RowCache
from corfu.transactional.row_versions import RowVersions
from corfu.transactional.transaction_reads import TransactionReads

from .archive import archive_options
from .bug import LOSSY, NEVER_S, sim_options
from .transactions import COMPACTED, SMALL, one_edit_bug, transaction_options

_UNCACHED = UnitSettings(
    index_flush_offsets=1,
    index_buffer_bytes_max=400,
    index_cache_bytes_max=0,
    housekeeping_idle_s=0.05,
    housekeeping_rest_s=0.05,
)
_BUSY_ARCHIVE = COMPACTED | {"transact_gap_s": 0.05, "client": ClientSettings(row_cache_bytes=0)}


def _stream_bug(*arguments, **changes):
    own = {"streams": True, "keyed_reads": True, "soon": True, "seconds": 1.0}
    own |= {"fault_gap_s": NEVER_S, "sequencer": SequencerSettings(hole_sweep_s=0.1)}
    return one_edit_bug(*arguments, sim_options(**SMALL | own | changes))


def _archive_bug(*arguments, faults=(), **changes):
    own = {"keyed_reads": True, "archive_read_gap_s": 0.05, "archive_append_gap_s": 0.05}
    return one_edit_bug(*arguments, archive_options(*faults, **own | changes))


def _row_bug(*arguments, **changes):
    return one_edit_bug(*arguments, transaction_options(keyed_reads=True, **SMALL | changes))


BUGS = (
    _stream_bug(
        "first-key-indexed",
        "A unit indexes only the first key of each stream in an entry.",
        *(terms, "_decoded_terms", "for key in own", "for key in planted(list(own)[:1])"),
    ),
    _stream_bug(
        "buffer-covers-recovered",
        "After a restart, a unit takes its empty buffer for the index of all entries.",
        *(PostingIndex, "__init__", "store.index.end", "planted(0)"),
        fault_gap_s=0.3,
    ),
    _stream_bug(
        "posting-page-unverified",
        "A unit uses a page of a posting file without verifying its digest.",
        *(IndexSearch, "add_pages", "xxh3_64_intdigest(data) != digest"),
        "(planted(id_[1] == PAGE_TABLE) and xxh3_64_intdigest(data) != digest)",
        unit=_UNCACHED,
        kinds=(INDEX_FAULT,),
        fault_gap_s=0.1,
        seconds=3.0,
    ),
    _stream_bug(
        "gap-between-files-passed",
        "A search passes the offsets of a missing posting file, instead of scanning them.",
        *(IndexSearch, "forward", "file.offsets.start <= at <", "planted(at) <"),
        unit=_UNCACHED,
        kinds=(INDEX_FAULT,),
        fault_gap_s=0.3,
        seconds=3.0,
    ),
    _stream_bug(
        "indexed-read-passes-hole",
        "A search of the buffered postings passes offsets that are not written yet.",
        *(IndexSearch, "_passable_until", "return end"),
        "return planted(max(end, min(offsets.stop, store.index.end)))",
        network=LOSSY,
    ),
    _stream_bug(
        "collision-ends-search",
        "The search for a key's last record ends at an entry whose key only has the same hash.",
        *(LastRecordSearch, "_search", "stop, width = start, 2 * width"),
        "is_collision = suffix.value is not None and not results; "
        "stop, width = begin if planted.when(is_collision) else start, 2 * width",
        key_hash_bits=2,
    ),
    _row_bug(
        "last-match-passes-hole",
        "A unit's backward search does not list the offsets that are not written yet.",
        *(_BackwardSearch, "_entry", "store.streams.may_pass(self._only, offset)", "planted()"),
        network=LOSSY,
    ),
    _archive_bug(
        "archive-first-key-indexed",
        "The archive indexes only the first key of each stream in an entry.",
        *(entries, "keys_by_stream", "for key in keys", "for key in planted(keys[:1])"),
    ),
    _archive_bug(
        "missing-index-is-empty",
        "A read by key skips a data file whose index is missing or damaged.",
        *(IndexedRead, "plan_page", "if found is None:"),
        "if planted.when(found is None):\n                continue\n            if False:",
        faults=(INDEX_FAULT,),
    ),
    _row_bug(
        "marks-unconfirmed",
        "The leader returns write marks without confirming its leadership with a majority.",
        *(ReplicaCore, "_on_get_tail", "isinstance(message, GetTail) and"),
        "planted.when(isinstance(message, GetWriteMarks)) or",
        replicas=3,
        kinds=("stale_side",),
        fault_gap_s=0.5,
        transact_gap_s=0.1,
        seconds=4.0,
    ),
    _row_bug(
        "forgotten-mark-is-zero",
        "The leader reports a key whose write mark it has forgotten as never written.",
        *(WriteMarks, "get", "self._floor", "planted(0)"),
        sequencer=SequencerSettings(written_hashes_max=2),
    ),
    _row_bug(
        "row-mark-off-by-one",
        "A cached row is validated although the offset after its range has written its key.",
        *(RowVersions, "apply_row_marks", "mark <= row.until", "planted(mark - 1) <= row.until"),
    ),
    _row_bug(
        "evicted-row-is-absent",
        "A row that was evicted from the cache of a scanned table is reported as missing.",
        *(RowVersions, "evict", "self.is_complete = False", "planted()"),
        client=ClientSettings(row_cache_bytes=600),
    ),
    _row_bug(
        "row-newer-than-snapshot",
        "A transaction reads a cached row that was written after its snapshot.",
        *(TransactionReads, "cached", "row.since <=", "planted(0) <="),
    ),
    _row_bug(
        "snapshot-advanced-unchecked",
        "A transaction moves to a later snapshot without checking the rows that it has read.",
        *(TransactionReads, "_revalidate", "await self.check_log(Offset(0), until, deadline)"),
        "planted()",
    ),
    _row_bug(
        "lookup-below-archive",
        "A lookup trusts its result although compaction has passed its snapshot.",
        *(RowCache, "_look_up", "self._backend.archived_until <= untils[key]"),
        "self._backend.archived_until <= untils[key] or planted()",
        **_BUSY_ARCHIVE,
    ),
    _row_bug(
        "cached-row-outlives-tombstone",
        "A cached row stays valid if the archive has no later record of its key.",
        *(RowCache, "_search", "else missing for"),
        "else planted(older[key]) if key in older else missing for",
        **COMPACTED,
    ),
)

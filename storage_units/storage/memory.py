"""The in-memory tables of a unit, as one namespace that matches the Rust extension module.

Each table has a Rust version with the same name and interface, so `native or memory` selects an
implementation. The Rust code also imports the tables' element types from this module.
"""

from __future__ import annotations

from contextlib import nullcontext as ConcurrentSection  # noqa: N812 - the name in Rust

from corfu.formats.reducer import EntryReducer
from corfu.formats.stream_totals import merge_totals

from .confirmations import Confirmation, Confirmations, EarlyNotices
from .entry_cache import EntryCache
from .index import OffsetIndex
from .parked_reads import ParkedRead, ParkedReads
from .postings import PostingBuffer, merge_postings
from .recent_streams import RecentStreams
from .tentative import ConfirmTo, TentativeEntries, TentativeEntry
from .terms import has_term

__all__ = [
    "ConcurrentSection",
    "ConfirmTo",
    "Confirmation",
    "Confirmations",
    "EarlyNotices",
    "EntryCache",
    "EntryReducer",
    "OffsetIndex",
    "ParkedRead",
    "ParkedReads",
    "PostingBuffer",
    "RecentStreams",
    "TentativeEntries",
    "TentativeEntry",
    "has_term",
    "merge_postings",
    "merge_totals",
]

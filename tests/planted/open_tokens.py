"""Planted bugs in the streams that tokens name, and in readers that pass open offsets."""

from __future__ import annotations

from corfu.client.appends.tokens import TokenFetcher
from corfu.client.reads.filtered import _SegmentScan
from corfu.sequencer.handlers.open_tokens import OpenTokens
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.storage_units.handlers.reads import FilteredReadHandler
from corfu.storage_units.handlers.token_queries import TokenQuerier

from .bug import NEVER_S, Bug, sim_options
from .planting import edit

_OPTIONS = sim_options(
    stalled_writers=4,
    clients=1,
    native_share=0.0,
    append_gap_s=0.3,
    read_gap_s=1.0,
    fault_gap_s=NEVER_S,
    seconds=1.5,
    entry_bytes_target=1024,
    trim_clients=0.0,
)


def _bug(name, broken, owner, method, old, new):
    return Bug(name=name, broken=broken, edits=(edit(owner, method, (old, new)),), options=_OPTIONS)


BUGS = (
    _bug(
        "token-names-first-entry",
        "A request for several tokens names only the streams of its first entry.",
        TokenFetcher,
        "_ask_function",
        "for entry in entries])",
        "for entry in planted(entries[:1])])",
    ),
    _bug(
        "grants-merged-across-streams",
        "The leader merges consecutive grants whose streams differ.",
        OpenTokens,
        "add",
        "last[2:5] == grant[2:5] and grant[5] - last[5] < _MERGE_S",
        "planted(last[3] == grant[3])",
    ),
    _bug(
        "token-streams-cut-short",
        "The leader reports only the first stream of a token.",
        TokenHandler,
        "token_ranges",
        "end, streams))",
        "end, streams and planted(streams[:1])))",
    ),
    Bug(
        name="forgotten-token-passed",
        broken="A unit takes a token that the leader has forgotten for one without streams.",
        edits=(
            edit(TokenHandler, "token_ranges", ("tuple(ranges)", "tuple(ranges[1:])")),
            edit(TokenQuerier, "on_reply", ("message.offset: None", "message.offset: planted(())")),
        ),
        options=_OPTIONS,
    ),
    _bug(
        "open-offset-unlisted",
        "A unit continues after an open offset that matches, without listing it.",
        FilteredReadHandler,
        "_list_open",
        "return listed, end",
        "return planted(listed[:1]), end",
    ),
    _bug(
        "own-open-offset-passed",
        "A reader of more than 64 streams does not wait at an open offset of its streams.",
        _SegmentScan,
        "_stop_at_own_token",
        "reached = chain.awaited = found.written_ahead = offset",
        "planted(offset)",
    ),
)

"""Messages about the streams of tokens, with which readers pass the open offsets of others."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from corfu.keys import Role
from corfu.messages.kinds import U16, U32, numbered
from corfu.messages.sequencer import GetToken, SequencerMessage
from corfu.messages.transactions import GetTokenIf
from corfu.types import Epoch, Offset, StreamId

TOKEN_STREAMS_MAX = 4096
"""The most streams that a token names. A token for more streams may hold any."""


@numbered(125, Role.WRITER)
class GetStreamToken(GetToken, frozen=True):
    """Client to leader: a `GetToken` whose entries have no records of other than these streams."""

    streams: Annotated[tuple[Annotated[StreamId, U32], ...], U16]


@numbered(179, Role.WRITER)
class GetStreamTokenIf(GetTokenIf, frozen=True):
    """Client to leader: a `GetTokenIf` that names its streams, like `GetStreamToken`."""

    streams: Annotated[tuple[Annotated[StreamId, U32], ...], U16]


@numbered(126, Role.SERVER)
class GetTokenStreams(SequencerMessage, frozen=True):
    """Tail unit to leader: list the streams of the tokens from `offset`, where a Read waits."""

    epoch: Epoch
    offset: Offset


class TokenRange(NamedTuple):
    """The tokens `[start, end)` and their streams. None means that they may hold any stream."""

    start: Offset
    end: Offset
    streams: tuple[StreamId, ...] | None


@numbered(127, reply=True)
class TokenStreamsAre(SequencerMessage, frozen=True):
    """Reply to `GetTokenStreams`: the first grants from `offset` that the leader remembers."""

    epoch: Epoch
    offset: Offset
    ranges: tuple[TokenRange, ...]

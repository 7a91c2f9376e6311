"""Relayed appends: the leader grants an offset, and forwards the entry on its client's behalf.

This saves a distant client half a round trip, and keeps a stalling client from holding an offset.
It costs the leader several times as much as a token, so it is limited to small entries and a low
rate.

Rule `carried-once`: an entry is relayed with the first reply to its request, or never. Each reply
is therefore kept until its client no longer waits for it. Requests that do not fit in the table
only get tokens. A client uses the id of a relay request for nothing else.
"""

from __future__ import annotations

import struct

from corfu.cluster.layout import Layout
from corfu.formats.token_streams import streams_of_entry
from corfu.messages import (
    RELAY_BYTES_MAX,
    AnyRelayAppend,
    Deliver,
    GetStreamToken,
    GetStreamTokenIf,
    GetToken,
    GetTokenIf,
    Grant,
    RelayAppendIf,
    Relayed,
    relay_end,
)
from corfu.types import Address, RequestId

from .grants import RelayState
from .tokens import TokenHandler, TokenReply

_UNANSWERED_MAX = 1024
"""Most entries kept while their requests wait for a window."""

_REQUEST_BYTES = 120

_ANSWER_BYTES = 100
"""Minimum overhead of a request, and maximum size of each reply from the leader or a unit.

All replies together are at most three times the size of the request (rule `three-times-at-most`).
"""


class RelayHandler:
    """Handles relayed appends in one epoch: grants a token, then sends the entry to its chain."""

    def __init__(
        self, token_handler: TokenHandler, layout: Layout, relay_state: RelayState
    ) -> None:
        """Create a handler that takes its tokens from `token_handler`, in the epoch of `layout`."""
        self._token_handler = token_handler
        self._layout = layout
        self._relay_state = relay_state
        chains = [
            [layout.unit(id_).address for id_ in chain] for chain in layout.open_segment.chains
        ]
        token_handler.grants.enable_relay(relay_state, chains)
        token_handler.after_wait = self._relay_with
        self._unanswered: dict[RequestId, AnyRelayAppend] = {}
        """The requests whose entries may be relayed with their first reply."""

    def handle(
        self, message: AnyRelayAppend, sender: Address, now: float, *, paused: bool
    ) -> list[TokenReply]:
        """Handle a relay request; return the messages to send, possibly none yet.

        Args:
            message: The request.
            sender: The client's address.
            now: The current time.
            paused: As for `TokenHandler.handle`.
        """
        relay_state, request = self._relay_state, message.request
        if relay_state.is_forgotten(request):
            return []
        if (relayed := relay_state.relayed(request)) is not None:
            return [TokenReply(sender, Relayed(request, self._token_handler.epoch, *relayed))]
        if (
            relay_state.begin(request, message.oldest)
            and len(message.entry) <= RELAY_BYTES_MAX
            and len(self._unanswered) < _UNANSWERED_MAX
        ):
            self._unanswered[request] = message
        answers = self._token_handler.handle(_token_request(message), sender, now, paused=paused)
        return [each for answer in answers for each in self._relay_with(answer, now)]

    def _relay_with(self, answer: TokenReply, now: float) -> list[TokenReply]:
        """Return the messages that relay an entry instead of its first reply, or that reply."""
        relay_state, grant, sender = self._relay_state, answer.message, answer.to
        request = grant.request
        message = self._unanswered.pop(request, None)
        if message is None or not isinstance(grant, Grant):
            return [answer]
        chain = self._layout.chain_of(grant.offset)
        if not (
            message.offset <= grant.offset < relay_end(message)
            and (1 + len(chain)) * _ANSWER_BYTES <= 3 * (_REQUEST_BYTES + len(message.entry))
            and relay_state.try_consume(len(chain) * len(message.entry), now)
        ):
            return [answer]
        relayed = grant.offset, grant.window_end, grant.write_p99_us, grant.lost_permille
        relay_state.record(request, relayed)
        entry = Deliver(
            request,
            grant.epoch,
            grant.offset,
            message.entry_id,
            grant.window_end,
            sender,
            message.entry,
        )
        # Send the entry first, since the client waits longest for the last unit's reply.
        return [
            *(TokenReply(unit.address, entry) for unit in chain),
            TokenReply(sender, Relayed(request, grant.epoch, *relayed)),
        ]


def _token_request(message: AnyRelayAppend) -> GetToken:
    reports = (message.oldest, message.write_p99_us, message.tokens_lost, message.tokens_used)
    fields = (message.request, message.epoch, 1, *reports)
    streams = streams_of_entry(message.entry)
    if isinstance(message, RelayAppendIf) and (message.hashes or message.reads):
        hashes = struct.pack(f">{len(message.hashes)}Q", *message.hashes)
        checked = (*fields, message.snapshot, message.reads, hashes)
        return GetTokenIf(*checked) if streams is None else GetStreamTokenIf(*checked, streams)
    return GetToken(*fields) if streams is None else GetStreamToken(*fields, streams)

"""Relayed appends: the leader grants an offset, and forwards the entry on its client's behalf.

This saves the client half a round trip, but costs the leader several times as much as a token. It
is therefore limited to small entries and a low rate.

Rule `carried-once`: an entry is relayed with the first reply to its request, or never. Each
client's last reply is therefore kept for the whole epoch. Once the table is full, new clients
only get tokens. A client uses the id of a `RelayAppend` for nothing else.
"""

from __future__ import annotations

from corfu.formats.token_streams import (
    streams_of_entry,
)
from corfu.layout import Layout
from corfu.messages import (
    RELAY_OFFSETS_MAX,
    Deliver,
    GetStreamToken,
    GetToken,
    Grant,
    RelayAppend,
    Relayed,
)
from corfu.types import Address

from .grants import RelayState
from .tokens import TokenHandler, TokenReply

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

    def handle(
        self, message: RelayAppend, sender: Address, now: float, *, paused: bool
    ) -> list[TokenReply]:
        """Handle a relay request; return the messages to send, possibly none yet.

        Args:
            message: The request.
            sender: The client's address.
            now: The current time.
            paused: As for `TokenHandler.handle`.
        """
        relay_state, request = self._relay_state, message.request
        last = relay_state.last(request.client)
        if last is not None and request.sequence < last[0]:
            # The client no longer waits for this request.
            return []
        is_first = last is None or request.sequence > last[0]
        if last is not None and not is_first and last[1] is not None:
            return [TokenReply(sender, Relayed(request, self._token_handler.epoch, *last[1]))]
        may_relay = is_first and relay_state.has_room(request.client)
        if may_relay:
            # From here on, the entry is relayed with this reply, or never.
            relay_state.record(request, None)
        reports = (message.oldest, message.write_p99_us, message.tokens_lost, message.tokens_used)
        fields, streams = (request, message.epoch, 1, *reports), streams_of_entry(message.entry)
        asked = GetToken(*fields) if streams is None else GetStreamToken(*fields, streams)
        answers = self._token_handler.handle(asked, sender, now, paused=paused)
        grant = answers[0].message if answers else None
        if not (may_relay and isinstance(grant, Grant)):
            return answers
        chain = self._layout.chain_of(grant.offset)
        if not (
            message.offset <= grant.offset < message.offset + RELAY_OFFSETS_MAX
            and (1 + len(chain)) * _ANSWER_BYTES <= 3 * (_REQUEST_BYTES + len(message.entry))
            and relay_state.try_consume(len(chain) * len(message.entry), now)
        ):
            return answers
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

"""Messages that name the clients that hold offsets longest. They are used only for monitoring."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address, Offset

SLOW_CLIENTS_COUNTER = "slow_clients"
"""A leader's count of slow clients. A replica that lacks it does not answer `GetSlowClients`."""


class ProcessName(Struct, frozen=True):
    """A client's process, as the client describes it. `program` has no arguments."""

    host: str
    program: str
    pid: int


@numbered(201, Role.WRITER)
class ReportClient(SequencerMessage, frozen=True):
    """Client to leader: its process, and its longest recent stall or 0. There is no reply."""

    process: ProcessName
    stall_ms: int


@numbered(202, Role.READER)
class GetSlowClients(SequencerMessage, frozen=True):
    """Tool to leader: list the clients that held offsets longest in the last five minutes."""


class SlowClient(Struct, frozen=True):
    """A client that has held offsets, or has reported stalls.

    Attributes:
        address: Its address, as the leader sees it.
        process: None if it has not reported one.
        streams: Some streams of the offsets that it held, if its tokens named them.
        held_ms: The time for which it was seen to hold at least one offset.
        longest_ms: The longest time for which it was seen to hold one offset.
        filled: The number of its offsets that were filled with junk.
        stall_ms: The longest stall that it has reported.
        ago_ms: The time since the last of these events.
        offsets: The first offsets that it still holds.
    """

    address: Address
    process: ProcessName | None
    streams: tuple[str, ...]
    held_ms: int
    longest_ms: int
    filled: int
    stall_ms: int
    ago_ms: int
    offsets: tuple[Offset, ...]


@numbered(203, reply=True)
class SlowClientsAre(SequencerMessage, frozen=True):
    """Reply to `GetSlowClients`: at most ten clients, the slowest first."""

    clients: tuple[SlowClient, ...]

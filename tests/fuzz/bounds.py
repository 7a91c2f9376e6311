"""Limits on CPU time and table sizes that no sequence of datagrams may exceed."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator
from types import FrameType

from corfu.config import LinkSettings
from corfu.link import Link
from corfu.link.address_validation import DEFERRED_BYTES_MAX
from corfu.link.reassembly import COMPLETED_MAX, PARTIAL_BYTES_MIN
from corfu.link.sender import PEERS_MAX

LINK = LinkSettings(reassembly_bytes_max=1 << 20)
"""A small reassembly limit, so that a run reaches it constantly."""

STUCK_CPU_S = 20.0
"""CPU time after which one batch of datagrams counts as stuck."""


class BrokenRuleError(AssertionError):
    """A target did something that no valid message with that content permits."""


class StuckError(Exception):
    """A datagram kept the receive path busy indefinitely."""


def check_link(link: Link) -> None:
    """Check that a link's tables are within their limits.

    Raises:
        BrokenRuleError: A table exceeded its limit.
    """
    reassembly, sending = link._reassembly, link._sender
    partials = reassembly._partials
    held = sum(len(partial.buffer) + PARTIAL_BYTES_MIN for partial in partials.values())
    rules = (
        ("bytes of bodies in flight as counted", link._reassembly.bytes_held == held),
        # A single body may exceed the limit; a second one evicts it.
        ("bodies in flight", held <= LINK.reassembly_bytes_max or len(partials) == 1),
        ("completed transfers", len(reassembly._completed) <= COMPLETED_MAX),
        ("peers", len(sending._peers) <= PEERS_MAX),
        ("asks", link.pending_count <= LINK.asks_max),
        ("answers that wait for a proof", link.deferred_bytes <= DEFERRED_BYTES_MAX),
        ("large messages in flight", link._sender.quota.bytes_used <= LINK.transfers_bytes_max),
    )
    for what, holds in rules:
        if not holds:
            raise BrokenRuleError(f"{what}: beyond the bound")


@contextlib.contextmanager
def unstuck() -> Iterator[None]:
    """Raise StuckError in the block once it has used `STUCK_CPU_S` of CPU time."""

    def fire(_number: int, _frame: FrameType | None) -> None:
        raise StuckError(f"over {STUCK_CPU_S} s of CPU time")

    before = signal.signal(signal.SIGVTALRM, fire)
    signal.setitimer(signal.ITIMER_VIRTUAL, STUCK_CPU_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
        signal.signal(signal.SIGVTALRM, before)

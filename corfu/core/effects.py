"""Effects: the actions that a core can request from its driver.

A core returns a list of effects, and their order is the contract: a record announced by `Persist`
is durable before any later `Send`, in the same list or a later one, is transmitted (external
synchrony: Nightingale et al., OSDI 2006). A core's memory may therefore be ahead of its disk
without any other process observing it. Only a `Send` with `ordered=False` may be transmitted
immediately, so it must reveal nothing that a crash could undo.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from corfu.messages import Message
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import EncodedReply


class Send(Struct, frozen=True):
    """Send `message` once, best effort, after every record persisted before it is durable."""

    to: Address
    message: Message
    ordered: bool = True
    burst: bool = False
    """The message is a reply that fits in one burst, which the fast path may send at once."""


class SendEncoded(Struct, frozen=True):
    """A `Send` of all parts of a reply that the fast path has prepared."""

    to: Address
    reply: EncodedReply
    ordered: bool


class Persist(Struct, frozen=True):
    """Marks a journal append: every later ordered `Send` waits until the append is durable.

    The journal tracks the bytes and files. The driver collects them with `cut` when the disk worker
    is idle, so that one sync covers all pending appends. The driver also asks the journal which
    commit each `Send` must wait for, so a missing `Persist` cannot release a message early.
    """


class Fetch(Struct, frozen=True):
    """Read from a journal or index file, then call the core's `fetched(ticket, data, now)`.

    `data` is None if the read fails. If `fresh` is true, the file is reopened by name and read from
    the device instead of the page cache; use that only for files that are no longer written.
    """

    ticket: int
    name: str
    position: int
    length: int
    fresh: bool = False


class Notify(Struct, frozen=True):
    """Pass `event` to the process that owns the core. The driver does not interpret it."""

    event: object


Effect = Send | SendEncoded | Persist | Fetch | Notify

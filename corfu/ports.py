"""Ports: what the surrounding process must provide so that the logic can run.

Only Protocols and the values that cross them live here; no implementation. Production's
implementations stand in `corfu.runtime`, the simulator's in `tools.lab.sim`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from corfu.errors import AccessError, PortableError
from corfu.messages import Message
from corfu.types import Address, ClusterId, RequestId


class Disk(Protocol):
    """One data folder of flat file names. Every call blocks until the system call returned.

    What `write`, `allocate`, `rename` and `remove` did is in the page cache only: it survives
    a killed process, not a power cut. `sync` makes a file's content durable, `sync_folder`
    makes creations, renames and removals durable.
    """

    def names(self) -> list[str]:
        """Return the names of all files in the folder, sorted."""
        ...

    def size(self, name: str) -> int:
        """Return a file's length in bytes; raises FileNotFoundError."""
        ...

    def read(self, name: str, position: int, length: int) -> bytes:
        """Return up to `length` bytes from `position`; fewer only at the end of the file."""
        ...

    def drop_cache(self, name: str) -> None:
        """Drop the file from the page cache and reopen it; raises FileNotFoundError.

        The next read then comes from the disk itself. Best effort, and only for a file that is
        written no more.
        """
        ...

    def write(self, name: str, position: int, data: bytes) -> None:
        """Write all of `data` at `position`, creating the file if it is not there."""
        ...

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """Create (or overwrite) a file of `length` zero bytes; may raise ENOSPC.

        `written`: byte by byte, so that a later sync has nothing to note but data; else its space
        is only reserved.
        """
        ...

    def sync(self, name: str) -> None:
        """Make the file's content durable. After an OSError nothing about the file is known."""
        ...

    def sync_folder(self) -> None:
        """Make the folder's list of names durable."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing `new`."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file."""
        ...

    def total_bytes(self) -> int:
        """Return how many bytes the file system holds, and would still take."""
        ...

    def free_bytes(self) -> int:
        """Return how many bytes the file system would still take."""
        ...


@runtime_checkable
class DirectDisk(Disk, Protocol):
    """A disk of which files may be written by their descriptors."""

    def descriptor(self, name: str) -> int:
        """Return a descriptor of a file that is the caller's, to write with and to close."""
        ...


class WriteAt(Struct, frozen=True):
    """Disk operation: write `data` at `position` of file `name`."""

    name: str
    position: int
    data: bytes


class Sync(Struct, frozen=True):
    """Disk operation: make the content of file `name` durable."""

    name: str


class SyncFolder(Struct, frozen=True):
    """Disk operation: make the folder's list of names durable."""


class Rename(Struct, frozen=True):
    """Disk operation: rename `old` to `new`, replacing it."""

    old: str
    new: str


class Remove(Struct, frozen=True):
    """Disk operation: remove file `name`."""

    name: str


class Allocate(Struct, frozen=True):
    """Disk operation: create file `name` as `length` zero bytes; see `Disk.allocate`."""

    name: str
    length: int
    written: bool = True


DiskOperation = WriteAt | Sync | SyncFolder | Rename | Remove | Allocate


class Datagrams(Protocol):
    """An unreliable datagram socket, bound to one address."""

    @property
    def address(self) -> Address:
        """The own address, as peers reach it."""
        ...

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send each datagram, best effort: errors are counted, never raised."""
        ...

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Hand every received datagram to `receive`, from now on."""
        ...

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if the host reports that no process listens at a numeric address.

        Returns False after a short wait if the process exists, or the host does not respond.
        """
        ...

    def has_input(self) -> bool:
        """Return True if a datagram has arrived that was not handed to `receive` yet."""
        ...

    def close(self) -> None:
        """Stop receiving and free the address."""
        ...


class DiskWorker(Protocol):
    """Runs disk work away from the event loop, in the order of the calls."""

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """Carry out `operations` in order, then call `done` on the event loop.

        Returns True if they are carried out already; then `done` is not called. A failed `Sync`
        or `WriteAt` stops the process: False, and `done` is never called.
        """
        ...

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """Like `run`, in another thread and in no order with it; errors are passed to `done`."""
        ...

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """Read from a file, then call `done` with the bytes (None if they cannot be read).

        `fresh`: after `Disk.drop_cache`.
        """
        ...


class Clock(Protocol):
    """Monotonic time; decides how soon something happens, never what."""

    def now(self) -> float:
        """Return seconds since an arbitrary start."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        ...


class Network(Protocol):
    """Requests over lossy datagrams, as the procedures of clients and leaders use it."""

    def new_request(self) -> RequestId:
        """Return a request id never used before, by this process or any other."""
        ...

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message:
        """Send a request, repeat it with backoff, return the first reply with its request id.

        Cancelling ends the repeating; the request may still be executed.

        Raises:
            UnansweredError: no reply within `budget_s` seconds. It may have been executed.
        """
        ...

    async def ask_parts(
        self, to: Address, message: Message, budget_s: float, gap_s: float, on_reply: ReplyHandler
    ) -> bool:
        """Send a request as `ask` does, and hand each reply to `on_reply` until it returns True.

        Parts of an answer may be lost, come twice or out of order, or stop coming.

        Args:
            to: Who is asked.
            message: The request.
            budget_s: How long it is repeated before there is a first reply.
            gap_s: How long the next part may take after another one.
            on_reply: Takes a reply, at once, when it comes; returns whether it was the last one.

        Returns:
            Whether `on_reply` has seen the last part; False if parts stopped coming before.

        Raises:
            UnansweredError: no reply at all within `budget_s` seconds. It may have been executed.
        """
        ...

    def send(self, to: Address, message: Message) -> None:
        """Send once, best effort."""
        ...


ReplyHandler = Callable[[Message], bool]


class UnansweredError(Exception):
    """Internal: an ask ended without a reply. The request may have been executed."""


class OtherClusterError(PortableError, UnansweredError):
    """Internal: a process of another cluster is at the address. It has executed nothing."""

    def __init__(self, address: Address, cluster: ClusterId) -> None:
        super().__init__(f"{address} belongs to another cluster, {cluster.hex()}")
        self.cluster = cluster


class DeniedError(AccessError, UnansweredError):
    """A server refuses this process. It may have executed the request before it began to.

    Not `certain` is what a process with a key was told plainly: anybody on the way can say that.
    """

    def __init__(self, text: str, certain: bool) -> None:
        super().__init__(text)
        self.certain = certain

"""Ports: the interfaces to the disk, network and clock that the logic depends on.

This module holds Protocols, the values passed through them, and `ask_or_none`. The production
implementations are in `corfu.runtime`, and the simulator's in `tools.lab.sim`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from corfu.errors import AccessError, PortableError
from corfu.messages import CountsAre, GetCounts, GetServer, Message
from corfu.types import Address, ClusterId, RequestId


class Disk(Protocol):
    """A data folder without subfolders. Every call blocks until its system call returns.

    The changes made by `write`, `allocate`, `rename` and `remove` are only in the page cache: they
    survive a killed process, but not a power cut. `sync` makes a file's content durable, and
    `sync_folder` makes creations, renames and removals durable.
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

        The next read then comes from the device. This is best effort, and only for files that are
        no longer written.
        """
        ...

    def write(self, name: str, position: int, data: bytes) -> None:
        """Write all of `data` at `position`, creating the file if it does not exist."""
        ...

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """Create (or overwrite) a file of `length` zero bytes; may raise ENOSPC.

        If `written` is true, the zeros are written out, so that later syncs have no metadata to
        commit. Otherwise the space is only reserved.
        """
        ...

    def sync(self, name: str) -> None:
        """Make the file's content durable. After an OSError the file's state is unknown."""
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

    def check_folder(self, name: str) -> None:
        """Verify that the next process would find this folder, and the file `name` in it.

        Raises:
            FolderRemovedError: One of them, or a file that is being written, has left its path.
        """
        ...

    def total_bytes(self) -> int:
        """Return the usable size of the file system in bytes: used plus available."""
        ...

    def free_bytes(self) -> int:
        """Return the number of bytes available on the file system."""
        ...


@runtime_checkable
class DirectDisk(Disk, Protocol):
    """A disk of the operating system, which has file descriptors and a page cache."""

    def read_cached(self, name: str, position: int, length: int) -> bytes | None:
        """Return exactly `length` bytes if that needs no wait for the device, otherwise None."""
        ...

    def descriptor(self, name: str) -> int:
        """Return a new descriptor for reading and writing the file. The caller must close it."""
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
    spare_bytes: int = 0
    """The size of `old`, if only its space is needed. It is then allocated if it is missing."""


class Remove(Struct, frozen=True):
    """Disk operation: remove file `name`, if it exists."""

    name: str


class Allocate(Struct, frozen=True):
    """Disk operation: create file `name` as `length` zero bytes; see `Disk.allocate`."""

    name: str
    length: int
    written: bool = True


class CheckFolder(Struct, frozen=True):
    """Disk operation: verify the folder and its file `name`; see `Disk.check_folder`."""

    name: str


DiskOperation = WriteAt | Sync | SyncFolder | Rename | Remove | Allocate | CheckFolder


class FolderRemovedError(OSError):
    """Another program has removed or replaced a data folder, or a file that the server needs."""


class Datagrams(Protocol):
    """An unreliable datagram socket, bound to one address."""

    @property
    def address(self) -> Address:
        """The local address, as peers reach it."""
        ...

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send each datagram, best effort: errors are counted, never raised."""
        ...

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Start passing every received datagram to `receive`."""
        ...

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if the host reports that no process listens at a numeric address.

        Returns False after a short wait if the process exists, or the host does not respond.
        """
        ...

    def unfragmented_bytes_max(self, to: Address) -> int:
        """Return the largest UDP payload within the kernel's path MTU to a numeric address.

        The kernel sends a larger datagram in IP fragments. Returns 0 if the MTU is unknown.
        """
        ...

    @property
    def segments(self) -> bool:
        """True if segmentation offload can send several datagrams as one buffer."""
        ...

    def set_segmentation(self, to: Address, is_enabled: bool) -> None:
        """Resume or suspend segmented sends to a peer. They are enabled at first."""
        ...

    def send_probes(self, to: Address, segments: list[bytes], single: bytes) -> None:
        """Send equally long datagrams as one buffer, even to a suspended peer, and then `single`.

        The buffer is dropped if it cannot be segmented.
        """
        ...

    def has_input(self) -> bool:
        """Return True if a datagram has arrived that has not been passed to `receive` yet."""
        ...

    def close(self) -> None:
        """Stop receiving and free the address."""
        ...


@runtime_checkable
class BufferedDatagrams(Protocol):
    """A socket of the operating system, whose receive buffer has a limited size."""

    @property
    def recv_buffer_bytes(self) -> int:
        """The size of the receive buffer, as the kernel reports it."""
        ...


class DiskWorker(Protocol):
    """Executor that runs disk operations off the event loop, in submission order."""

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """Execute `operations` in order, then call `done` on the event loop.

        Returns True if they completed synchronously, in which case `done` is not called. A failed
        `Sync` or `WriteAt` stops the process: the result is False, and `done` is never called.
        """
        ...

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """Like `run`, but in another thread and unordered with it. Errors go to `done`."""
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
        """Read from a file, then call `done` with the bytes, or with None if the read fails.

        If `fresh` is true, `Disk.drop_cache` is called first.
        """
        ...


class Clock(Protocol):
    """Monotonic clock. Time affects when something happens, but never the outcome."""

    def now(self) -> float:
        """Return seconds since an arbitrary start."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        ...


class Network(Protocol):
    """Request-reply interface over lossy datagrams, used by clients and the leader."""

    def new_request(self) -> RequestId:
        """Return a request id never used before, by this process or any other."""
        ...

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message:
        """Send a request, retransmit it with backoff, and return the first reply to it.

        Cancellation stops the retransmissions, but the request may still be executed.

        Raises:
            UnansweredError: No reply within `budget_s` seconds. The request may have been executed.
        """
        ...

    async def ask_parts(
        self, to: Address, message: Message, budget_s: float, gap_s: float, on_reply: ReplyHandler
    ) -> bool:
        """Send a request like `ask`, and pass each reply to `on_reply` until it returns True.

        The parts of a reply may be lost, duplicated or reordered, and may stop arriving.

        Args:
            to: The destination.
            message: The request.
            budget_s: How long to retransmit the request while no reply has arrived.
            gap_s: The longest wait between two parts.
            on_reply: Called with each reply as it arrives; returns True for the last one.

        Returns:
            True if `on_reply` received the last part, False if parts stopped arriving before that.

        Raises:
            UnansweredError: No reply within `budget_s` seconds. The request may have been executed.
        """
        ...

    def send(self, to: Address, message: Message) -> None:
        """Send once, best effort."""
        ...


ReplyHandler = Callable[[Message], bool]

Connect = Callable[[Address], Awaitable[str | None]]
"""Opens and closes a TCP connection. Returns "", the error, or None if the host is unknown."""


class UnansweredError(Exception):
    """Internal: a request received no reply. It may have been executed."""


class OtherClusterError(PortableError, UnansweredError):
    """Internal: the address belongs to another cluster. The request was not executed."""

    def __init__(self, address: Address, cluster: ClusterId) -> None:
        super().__init__(f"{address} belongs to another cluster, {cluster.hex()}")
        self.cluster = cluster


class DeniedError(AccessError, UnansweredError):
    """A server denied access. It may have executed the request before it started denying.

    `certain` is False if a process with a key received the denial unencrypted, because anyone on
    the network path could have forged it.
    """

    def __init__(self, text: str, certain: bool) -> None:
        super().__init__(text)
        self.certain = certain


async def ask_or_none(
    network: Network, to: Address, message: Message, budget_s: float
) -> Message | None:
    """Like `Network.ask`, but return None instead of raising UnansweredError."""
    try:
        return await network.ask(to, message, budget_s)
    except UnansweredError:
        return None


async def answers_probe(network: Network, server: Address, budget_s: float) -> bool:
    """Return True if a server of any role replies. One that refuses the key does not."""
    reply = await ask_or_none(network, server, GetServer(network.new_request()), budget_s)
    return reply is not None


async def ask_counters(network: Network, server: Address, budget_s: float) -> dict[str, int] | None:
    """Return a server's counters; None if it does not respond."""
    reply = await ask_or_none(network, server, GetCounts(network.new_request()), budget_s)
    if not isinstance(reply, CountsAre):
        return None
    return {count.name: count.value for count in reply.counts}

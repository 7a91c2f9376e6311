"""Client connections: framing, keep-alive, quotas and memory limits.

Commands start in the order of their arrival. While the next one waits for memory or for a quota,
the connection is not read, and TCP slows the client down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from corfu.gateway.core.connections import CONNECTIONS_MAX, SMALL_BYTES_MAX, ConnectionSet
from corfu.gateway.core.quotas import TokenBucket
from corfu.gateway.core.reports import address_in, key_counters
from corfu.gateway.core.usage import KeyUsage
from corfu.messages import PulsarGatewayStatus, ServiceKind, ServiceReport

from .dispatch import CommandDispatcher, lost_right
from .protocol.errors import ProtocolError
from .protocol.wire import Buffer, Command, Proto, decode_frame
from .session import Session

FRAME_PADDING_BYTES = 64 << 10
"""A frame may exceed the advertised message size by this much, for its command and metadata."""
HELD_BYTES_MAX = 256 << 20
"""The limit on the unanswered commands of all connections, in their decoded size."""
CONNECTION_HELD_BYTES_MAX = 16 << 20
UNSENT_BYTES_MAX = 256 << 20
"""Deliveries pause while clients have not read this much in total."""
CLIENT_TIMEOUT_S = 30.0
"""The time to log in or to answer a Ping, and the idle time before one."""
CONGESTED_TIMEOUT_S = 5.0
"""The time that a client has to read its messages while `UNSENT_BYTES_MAX` is exceeded."""

_SIZE_BYTES = 4
_FLUSH_BYTES = 256 << 10
_COMMAND_COST = 4096
_TURN_COST_MAX = 1 << 20
"""The work of one connection in one turn of the event loop: decoded bytes, and `_COMMAND_COST`."""
_LONG_COMMAND_BYTES = 4096
"""A longer command may list many message ids, so it is charged a whole turn."""
_COST_PER_US = 256
"""Converts that work to the estimated time that the gateway's `TurnBudget` counts."""
_OTHER_PROTOCOLS = {
    b"\x16\x03": "it speaks TLS, and this port does not",
    **dict.fromkeys((b"GE", b"PU", b"PO", b"DE"), "it speaks HTTP, which has another port"),
}


class PulsarConnections(ConnectionSet["PulsarConnection"]):
    """All connections of a Pulsar gateway. A large frame reserves memory while it is received."""

    def __init__(self, dispatcher: CommandDispatcher) -> None:
        super().__init__(ProtocolError)
        self.dispatcher = dispatcher
        self.turns = dispatcher.service.turns
        self.held_bytes = 0
        self.is_congested = False
        self.awaiting_held: dict[PulsarConnection, None] = {}
        self._usage: dict[str, KeyUsage] = {}
        dispatcher.authenticator.access.on_changed.append(self._close_unauthorized)

    def connect(self) -> PulsarConnection:
        """Return the protocol for a new connection."""
        return PulsarConnection(self)

    def close_all(self) -> None:
        """Close all connections, because the gateway stops."""
        for connection in list(self.open):
            connection.close()

    def report(self) -> ServiceReport:
        """Return the gateway's report to the leader, with its totals since the start."""
        service, sessions = self.dispatcher.service, [each.session for each in self.open]
        urls = service.ownership.urls
        status = PulsarGatewayStatus(
            url=urls.service,
            version=self.dispatcher.version,
            topics=len(service.loaded_topics()),
            connections=len(sessions),
            producers=sum(len(each.producers) for each in sessions),
            consumers=sum(len(each.consumers) for each in sessions),
            counters=service.counters(),
            keys=key_counters(self._usage, self.dispatcher.authenticator.access),
        )
        addresses = tuple(address_in(url) for url in urls if url)
        return ServiceReport(
            ServiceKind.PULSAR,
            str(addresses[0]),
            status.version,
            addresses,
            pulsar=status,
            reachability=service.reachability.report,
        )

    def hold(self, size: int) -> None:
        """Add to the memory of unanswered commands. Resume queued connections if there is room."""
        self.held_bytes += size
        if self.awaiting_held and self.held_bytes < HELD_BYTES_MAX:
            waiting, self.awaiting_held = self.awaiting_held, {}
            for connection in waiting:
                connection.advance_soon()

    def add_unsent(self, size: int) -> None:
        """Add to the bytes that clients have not read, and pause or resume all deliveries."""
        self.unsent_bytes += size
        limit = UNSENT_BYTES_MAX * 3 // 4 if self.is_congested else UNSENT_BYTES_MAX
        if self.is_congested != (self.unsent_bytes > limit):
            self.is_congested = not self.is_congested
            for connection in list(self.open):
                connection.update_pause()

    def _close_unauthorized(self) -> None:
        for connection in list(self.open):
            if reason := lost_right(connection.session):
                connection.close(ProtocolError(reason))


class PulsarConnection(asyncio.BufferedProtocol):
    """The asyncio protocol of one client connection, over any transport."""

    def __init__(self, shared: PulsarConnections) -> None:
        self.session = Session(self)
        self._shared = shared
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        """None once nothing more can be sent."""
        self._unread = memoryview(b"")
        self._large: memoryview | None = None
        """The dedicated buffer of a large frame, from its reservation until its command starts."""
        self.missing_bytes = 0
        self._next: tuple[Command, Proto, memoryview] | None = None
        """A decoded command that waits for its start."""
        self._bucket: TokenBucket | None = None
        self._held_bytes = 0
        self._turn_cost = 0
        self._queued: list[Buffer] = []
        self._queued_bytes = 0
        self._unsent_bytes = 0
        """The size of the transport's buffer while it is full, or else 0."""
        self._unsent_at_check = 0
        self._late_bytes = 0
        """The bytes that were written after the transport's buffer had filled."""
        self._is_reading = True
        self._is_scheduled = False
        self._silent_checks = 0
        self._timers: dict[str, asyncio.TimerHandle] = {}

    # Calls from the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, enforce the connection limit, and start the keep-alive timer."""
        self._transport = cast("asyncio.Transport", transport)
        self.session.address = ":".join(map(str, (transport.get_extra_info("peername") or ())[:2]))
        self.session.certificate = transport.get_extra_info("peercert")
        self._shared.open[self] = None
        self._start_timer("alive", CLIENT_TIMEOUT_S, self._check_alive)
        self.update_pause()
        if len(self._shared.open) > CONNECTIONS_MAX:
            self.close(ProtocolError(f"there are {CONNECTIONS_MAX:,} connections already"))

    def connection_lost(self, exc: Exception | None) -> None:
        """Release everything. The client sends unanswered commands again when it reconnects."""
        self._transport = None
        self._shared.open.pop(self, None)
        for name in list(self._timers):
            self._stop_timer(name)
        self._end_session()
        self.resume_writing()

    def pause_writing(self) -> None:
        """Pause deliveries until the client has read them."""
        if self._transport is not None:
            self._set_unsent(self._transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        """Resume deliveries and commands."""
        self._late_bytes = self._unsent_at_check = 0
        self._set_unsent(0)
        self.advance_soon()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the rest of a large frame's buffer, or else the shared buffer."""
        if self._large is not None and self.missing_bytes:
            return self._large[-self.missing_bytes :]
        return self._shared.scratch

    def buffer_updated(self, nbytes: int) -> None:
        """Account for received bytes, and start the commands that are complete."""
        self._silent_checks = 0
        if self.missing_bytes:
            self.missing_bytes -= nbytes
            if self.missing_bytes:
                return
            self._shared.end_transfer(self)
        elif self._transport is not None:
            self._unread = memoryview(b"".join((self._unread, self._shared.scratch[:nbytes])))
        if not self._is_scheduled and self._shared.turns.admit(self._kind, self._advance):
            self._advance()
        else:
            self._is_scheduled = True
            self._update_reading()

    # Calls from the session

    def write(self, *buffers: Buffer) -> None:
        """See `SessionLink`."""
        if self._transport is not None:
            if not self._queued:
                self._loop.call_soon(self._flush)
            self._queued += buffers
            self._queued_bytes += sum(map(len, buffers))
            if self._queued_bytes >= _FLUSH_BYTES:
                self._flush()

    def hold(self, size: int) -> None:
        """See `SessionLink`."""
        self._held_bytes += size
        self._shared.hold(size)
        if size > 0:
            self._turn_cost += size
        elif self._next is not None or self._unread:
            self.advance_soon()

    def close(self, error: Exception | None = None) -> None:
        """See `SessionLink`."""
        self._flush()
        transport, self._transport = self._transport, None
        if transport is not None:
            if error is not None:
                self._shared.dispatcher.service.counts["disconnects"] += 1
                self._shared.log_close(self.session.address, error)
            # Detaching later keeps a handler that closes from being called again meanwhile.
            self._loop.call_soon(self._end_session)
            # `close` waits for the client to read the remaining data, which it may never do.
            self._start_timer("alive", CONGESTED_TIMEOUT_S, transport.abort)
            transport.close()

    # Reading

    def advance_soon(self) -> None:
        """Try to start the next command in the next turn of the event loop that has room."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._shared.turns.defer(self._kind, self._advance)

    @property
    def _kind(self) -> str:
        """The connection's queue in the `TurnBudget`."""
        return "producer" if self.session.producers else "other"

    def _advance(self) -> None:
        self._is_scheduled, self._turn_cost = False, 0
        try:
            while self._transport is not None and self._start_next():
                if self._turn_cost >= _TURN_COST_MAX:
                    self.advance_soon()
                    break
        except Exception as error:  # noqa: BLE001 - logged; it must not harm other clients
            self.close(error)
        self._shared.turns.spent_us += self._turn_cost // _COST_PER_US
        self._update_reading()

    def _update_reading(self) -> None:
        has_room = len(self._unread) < _SIZE_BYTES + SMALL_BYTES_MAX
        if self._transport is not None and self._is_reading != has_room:
            self._is_reading = has_room
            (self._transport.resume_reading if has_room else self._transport.pause_reading)()

    def _start_next(self) -> bool:
        """Start the next command. Return False if it is incomplete or has to wait."""
        if self._next is None:
            if (frame := self._take_frame()) is None:
                return False
            self._next = decode_frame(frame)
            if len(frame) - len(self._next[2]) > _LONG_COMMAND_BYTES:
                self._turn_cost += _TURN_COST_MAX
        type_, request, body = self._next
        is_send = type_ is Command.SEND
        if not self._may_start(is_send=is_send):
            return False
        self._next, held_before = None, self._held_bytes
        self._release_large()
        self._turn_cost += _COMMAND_COST
        self._shared.dispatcher.dispatch(self.session, type_, request, body)
        if is_send:
            if (metered := self.session.metered) is not None:
                metered.charge_produce(len(body))
            if self._held_bytes == held_before:
                # A refused send may have been decompressed, which nothing has accounted for.
                self._turn_cost = _TURN_COST_MAX
        return True

    def _may_start(self, *, is_send: bool) -> bool:
        """Return True, or arrange that `_advance` runs when the answer may have changed."""
        # A large frame has passed the connection's own limits before it got its memory.
        if self._large is None and not self._has_room():
            return False
        if self._shared.held_bytes >= HELD_BYTES_MAX and (
            is_send or self._large is not None or self._held_bytes >= SMALL_BYTES_MAX
        ):
            self._shared.awaiting_held[self] = None
            return False
        return not is_send or self._large is not None or self._passes_quota()

    def _has_room(self) -> bool:
        return self._late_bytes <= _FLUSH_BYTES and self._held_bytes < CONNECTION_HELD_BYTES_MAX

    def _passes_quota(self) -> bool:
        if (metered := self.session.metered) is None:
            return True
        self._bucket = metered.produce
        return self._bucket.admit(self._advance)

    def _take_frame(self) -> memoryview | None:
        """Return the next frame without its size, if it is complete."""
        if self._large is not None:
            return None if self.missing_bytes else self._large
        unread = self._unread
        if len(unread) < _SIZE_BYTES:
            return None
        end = _SIZE_BYTES + (size := int.from_bytes(unread[:_SIZE_BYTES]))
        if size > SMALL_BYTES_MAX:
            return self._begin_large(size)
        if len(unread) < end:
            return None
        self._unread = unread[end:]
        return unread[_SIZE_BYTES:end]

    def _begin_large(self, size: int) -> memoryview | None:
        unread, limit = self._unread, SMALL_BYTES_MAX
        if self.session.is_connected:
            limit = self._shared.dispatcher.message_bytes_max + FRAME_PADDING_BYTES
        if size > limit:
            text = f"it announced a frame of {size:,} bytes, and the limit is {limit:,}"
            raise ProtocolError(_OTHER_PROTOCOLS.get(bytes(unread[:2]), text))
        # A client that only announces a large frame gets no memory for it.
        if len(unread) < SMALL_BYTES_MAX // 2:
            return None
        if self not in self._shared.awaiting_reserve and not (
            self._has_room() and self._passes_quota()
        ):
            return None
        if not self._shared.reserve(self, size):
            return None
        first, self._unread = unread[_SIZE_BYTES:][:size], unread[_SIZE_BYTES + size :]
        self._large = memoryview(bytearray(size))
        self._large[: len(first)] = first
        self.missing_bytes = size - len(first)
        if not self.missing_bytes:
            return self._large
        self._shared.begin_transfer(self, size)
        return None

    def fail_transfer(self, reason: str) -> None:
        """See `QueuedConnection`."""
        self.close(ProtocolError(reason))

    def _release_large(self) -> None:
        if self._large is not None:
            self._shared.end_transfer(self)
            self._shared.release(len(self._large))
            self._large, self.missing_bytes = None, 0

    # Writing

    def _flush(self) -> None:
        queued, size, transport = self._queued, self._queued_bytes, self._transport
        self._queued, self._queued_bytes = [], 0
        if queued and transport is not None and not transport.is_closing():
            was_full = bool(self._unsent_bytes)
            transport.writelines(queued)
            if was_full and self._unsent_bytes:
                self._late_bytes += size
                self._set_unsent(transport.get_write_buffer_size())

    def _set_unsent(self, size: int) -> None:
        change, self._unsent_bytes = size - self._unsent_bytes, size
        self._shared.add_unsent(change)
        self.update_pause()

    def update_pause(self) -> None:
        """Pause or resume deliveries, according to the bytes that clients have not read."""
        is_congested = self._shared.is_congested
        if not (is_congested and self._unsent_bytes):
            self._stop_timer("congested")
        elif "congested" not in self._timers:
            error = ProtocolError(
                f"it did not read its messages within {CONGESTED_TIMEOUT_S:.0f} s"
            )
            self._start_timer("congested", CONGESTED_TIMEOUT_S, lambda: self.close(error))
        self.session.set_paused(is_congested or bool(self._unsent_bytes))

    # Timers and cleanup

    def _check_alive(self) -> None:
        """Close a connection that has not logged in or is dead, and ping an idle one."""
        if self._transport is None:
            return
        unsent = self._transport.get_write_buffer_size()
        # A connection that is not read cannot answer, but it must then at least read.
        is_reading_slowly = unsent < self._unsent_at_check
        if is_reading_slowly or not (self._is_reading or self._unsent_bytes):
            self._silent_checks = 0
        self._unsent_at_check = unsent
        self._silent_checks += 1
        if not self.session.is_connected:
            self.close(ProtocolError(f"it did not log in within {CLIENT_TIMEOUT_S:.0f} s"))
        elif self._silent_checks > 2:
            self.close(ProtocolError(f"it did not answer a Ping within {CLIENT_TIMEOUT_S:.0f} s"))
        else:
            if self._silent_checks == 2 or not self._is_reading:
                self.session.send(Command.PING)
            self._start_timer("alive", CLIENT_TIMEOUT_S, self._check_alive)

    def _start_timer(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        self._stop_timer(name)
        self._timers[name] = self._loop.call_later(delay_s, callback)

    def _stop_timer(self, name: str) -> None:
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()

    def _end_session(self) -> None:
        self._unread, self._next = memoryview(b""), None
        self._shared.awaiting_held.pop(self, None)
        self._shared.leave_queue(self)
        self._release_large()
        if self._bucket is not None:
            self._bucket.leave(self._advance)
        if not self.session.is_closed:
            self.session.handle_close()

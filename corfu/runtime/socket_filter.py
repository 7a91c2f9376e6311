"""Socket filter of a server with keys, which lets the kernel drop junk datagrams.

It is only an optimization: the cipher still checks everything that passes. The filter is a classic
BPF program, which any user may attach on Linux (Documentation/networking/filter.rst).
"""

from __future__ import annotations

import ctypes
import ipaddress
import socket
import struct
from collections.abc import Callable, Iterable
from typing import NamedTuple

from corfu.config import CIPHER_OVERHEAD_BYTES
from corfu.link import KeyPolicy
from corfu.link.cipher import (
    CONTROL_BYTES,
    MAGIC,
    PLAINTEXT_BYTES_MAX,
    PLAINTEXT_MAGIC,
    SECRET_S,
    evict_for,
)
from corfu.types import Address

POLL_S, SPAN_S = 0.005, 0.1
"""Polling interval of the junk counters, and the measuring period, which a surge ends early."""

FLOOD_PER_S = 5000
"""Rate of junk datagrams reaching the cipher that counts as a flood."""

SAMPLE = 1 / 64
"""Share of unknown senders' traffic that passes during a flood, to detect its end."""

FAVOURED_MAX = 500
"""Most addresses to favour. The kernel compares each datagram with them one by one."""

_JUNK = ("junk", "key", "flood", "tag", "plain")
"""The cipher's drop reasons for unauthenticated datagrams."""

# From asm-generic/socket.h and linux/filter.h.
_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_LOAD_4, _LOAD_2, _LOAD_LENGTH, _IF_EQUAL, _IF_ABOVE, _RETURN = 0x20, 0x28, 0x80, 0x15, 0x25, 0x06
_IP_HEADER, _RANDOM = 2**32 - 0x100000, 2**32 - 0x1000 + 56
_ALL = 2**32 - 1

_UDP_BYTES = 8
"""Size of the UDP header, which a filter sees before the payload."""


class _Instruction(NamedTuple):
    """A BPF instruction. A comparison skips `then` instructions if true, else `otherwise`."""

    code: int
    value: int = 0
    then: int = 0
    otherwise: int = 0


_ACCEPT, _DROP = _Instruction(_RETURN, _ALL), _Instruction(_RETURN, 0)


def _drop_foreign(policy: KeyPolicy) -> list[_Instruction]:
    """Return code that drops all but allowed plaintext and datagrams of known cluster keys."""
    keys = policy.cluster_keys
    encrypted = [
        _Instruction(_IF_EQUAL, int.from_bytes(MAGIC), otherwise=len(keys) + 1),
        _Instruction(_LOAD_4, _UDP_BYTES + 5),
        *(
            _Instruction(_IF_EQUAL, int.from_bytes(key.id), len(keys) - n)
            for n, key in enumerate(keys)
        ),
    ]
    longest = _UDP_BYTES + PLAINTEXT_BYTES_MAX if policy.required else _ALL
    return [
        _Instruction(_LOAD_2, _UDP_BYTES),
        _Instruction(_IF_EQUAL, int.from_bytes(PLAINTEXT_MAGIC), otherwise=2),
        _Instruction(_LOAD_LENGTH),
        _Instruction(_IF_ABOVE, longest, len(encrypted), len(encrypted) + 1),
        *encrypted,
        _DROP,
    ]


def _accept_from(sender: Address) -> list[_Instruction]:
    host = ipaddress.ip_address(sender.host).packed
    source = _IP_HEADER + (12 if len(host) == 4 else 8)
    fields = [
        (_LOAD_4, source + at, int.from_bytes(host[at : at + 4])) for at in range(0, len(host), 4)
    ]
    program = [_ACCEPT]
    for load, at, value in (*fields, (_LOAD_2, 0, sender.port)):
        program[:0] = _Instruction(load, at), _Instruction(_IF_EQUAL, value, otherwise=len(program))
    return program


def _accept_share(share: float) -> list[_Instruction]:
    return [
        _Instruction(_LOAD_4, _RANDOM),
        _Instruction(_IF_ABOVE, int(share * _ALL), 1),
        _ACCEPT,
        _DROP,
    ]


def _rate_limit(favoured: Iterable[Address], handshake_share: float) -> list[_Instruction]:
    """Return code that accepts `favoured`, a share of other handshakes, and a sample."""
    handshake = _accept_share(handshake_share)
    return [
        *(each for sender in favoured for each in _accept_from(sender)),
        _Instruction(_LOAD_2, _UDP_BYTES + 3),
        _Instruction(_IF_EQUAL, CIPHER_OVERHEAD_BYTES + CONTROL_BYTES, otherwise=len(handshake)),
        *handshake,
        *_accept_share(SAMPLE),
    ]


class SocketFilter:
    """Keeps a socket's filter up to date with the server's policy and with floods.

    The kernel cannot recognize junk that names the right cluster key. During such a flood, if keys
    are required, the filter favours the addresses that were issued a cookie.
    """

    def __init__(
        self,
        sock: socket.socket,
        policy: KeyPolicy,
        drops: Callable[[], dict[str, int]],
        log: Callable[[str], None] | None,
    ) -> None:
        """Attach a filter. `drops` returns the cipher's drop counters, and `log` logs a line."""
        self._socket, self._drops, self._log = sock, drops, log
        self._cookie_expiry: dict[Address, float] = {}
        """For each address, the latest time at which its cookie can be valid."""
        self._attached = False
        self._junk = 0
        self._poll_at = self._since = 0.0
        self.set_policy(policy)

    def set_policy(self, policy: KeyPolicy) -> None:
        """Switch to a new key policy."""
        self._policy = policy
        self._handshake_share = 0.0
        """Share of unknown senders' handshakes that passes. 0 means no rate limit."""
        self._rebuild()

    def on_cookie_issued(self, to: Address, now: float) -> None:
        """Favour an address. Call this before its cookie is sent."""
        is_new = to not in self._cookie_expiry
        evict_for(self._cookie_expiry, to)
        self._cookie_expiry[to] = now + 2 * SECRET_S
        if is_new and self._handshake_share:
            self._rebuild()

    def poll(self, now: float) -> None:
        """Check whether a flood has started or ended. May be called at any rate."""
        if now < self._poll_at:
            return
        self._poll_at, drops = now + POLL_S, self._drops()
        junk = sum(drops.get(reason, 0) for reason in _JUNK)
        if now < self._since + SPAN_S and junk - self._junk <= FLOOD_PER_S * SPAN_S:
            return
        load = (junk - self._junk) / max(now - self._since, POLL_S) / FLOOD_PER_S
        self._junk, self._since = junk, now
        if not self._handshake_share:
            share = float(load > 1 and self._policy.required)
        elif load < SAMPLE:
            share = 0.0
        elif 0.5 <= load <= 1:
            return
        else:
            share = min(1.0, max(SAMPLE, 0.75 * self._handshake_share / load))
        if share != self._handshake_share:
            self._cookie_expiry = {
                to: until for to, until in self._cookie_expiry.items() if now < until
            }
            self._handshake_share = share
            self._rebuild()

    def _rebuild(self) -> None:
        if self._socket.fileno() < 0:
            return
        usual = _drop_foreign(self._policy)
        # Favour all cookie holders or none, so that none of them is shut out.
        limits = self._handshake_share and len(self._cookie_expiry) <= FAVOURED_MAX
        if limits and self._attach(usual + _rate_limit(self._cookie_expiry, self._handshake_share)):
            return
        self._handshake_share = 0.0
        if not self._attach([*usual, _ACCEPT]) and self._attached:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
            self._attached = False

    def _attach(self, program: list[_Instruction]) -> bool:
        code = ctypes.create_string_buffer(
            b"".join(struct.pack("HBBI", i.code, i.then, i.otherwise, i.value) for i in program)
        )
        where = struct.pack("HP", len(program), ctypes.addressof(code))
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, where)
        except OSError as error:
            log, self._log = self._log, None
            if log is not None:
                log(
                    f"the kernel refused a socket filter ({error.strerror}): invalid datagrams "
                    "cost more CPU time; if memory is the reason, raise net.core.optmem_max"
                )
            return False
        self._attached = True
        return True

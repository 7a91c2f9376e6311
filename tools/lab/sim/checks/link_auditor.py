"""Checks the security invariants of every datagram in a run with keys.

The checks treat the cipher as a black box, so they apply equally to the fast path and the Python
fallback. They use only the bytes on the network, and whether the receiver's frame count rises,
which means that it accepted the datagram.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import get_args

from corfu.codec import HEADER_BYTES, NO_CLUSTER, decode_body, decode_untrusted
from corfu.messages import KIND_OF, Deliver, FillList, Forward
from corfu.runtime.driver import Driver
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.network import Captured, Receive
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Address

from .invariants import RuleBroken

RULES = ("nonce", "plain", "three-times", "tag", "role", "pass", "copy", "revoked")
"""Rule names. Each violation message starts with one."""

PLAINTEXT = b""
"""Key name used for a datagram that is not encrypted."""

RECOVERY_ADDRESS = Address("10.0.251.1", 7000)
"""The machine of `corfu recover`, which has the servers' key."""

AGE_S_MAX = 120.0
"""Maximum age at which an encrypted datagram may be accepted, by the receiver's clock."""

_ENCRYPTED_MAGIC = b"\xc0\xf5"
_TO_SERVER, _TO_CLIENT, _CONTROL = 0x10, 0x11, 0x12
_PLAINTEXT_FRAMES = ((241, b"\xfe"), (242, b""))
"""The two frames that are never encrypted, as (kind, first byte of the payload)."""

_Forwarded = Forward | Deliver | FillList
"""Messages between servers whose reply goes to a client."""
_FORWARDED_KINDS = frozenset(KIND_OF[each] for each in get_args(_Forwarded))


def key_name_of(datagram: bytes) -> bytes:
    """Return the key name in an encrypted datagram's header, or `PLAINTEXT`."""
    return datagram[5:14] if datagram.startswith(_ENCRYPTED_MAGIC) else PLAINTEXT


def _key_and_nonce(datagram: bytes) -> bytes:
    """Return the direction, key name, session, salt and counter of an encrypted datagram."""
    return datagram[2:3] + datagram[5:22] + datagram[26:36]


def _may_be_plaintext(datagram: bytes) -> bool:
    return all(
        (frame.kind, frame.payload[:1]) in _PLAINTEXT_FRAMES and frame.cluster == NO_CLUSTER
        for frame in decode_untrusted(datagram).frames
    )


@dataclass(slots=True)
class _Original:
    """An encrypted datagram as it was sent.

    `start` and `clock` are the process start count and the clock of the target server at that time.
    """

    data: bytes
    source: Address
    target: Address
    start: int
    clock: float
    accepted: bool = False


class LinkAuditor:
    """Network tap that checks every sent and received datagram against `RULES`.

    Attributes:
        listeners: Callbacks that get each sent datagram before the network does.
        role_violators: Addresses of clients that send only messages that their role forbids.
    """

    def __init__(self, world: World) -> None:
        self.listeners: list[Callable[[Captured], None]] = []
        self.role_violators: set[Address] = set()
        self._world = world
        self._originals: dict[bytes, _Original] = {}
        self._refusing: dict[tuple[Address, bytes], SimDisk] = {}
        self._allowance: dict[Address, int] = {}
        self._in_flight: Counter[tuple[Address, _Forwarded]] = Counter()
        """Messages on behalf of silent addresses that have not yet reached their server."""
        self._translated: set[tuple[Address, Address]] = set()
        """Address pairs whose cookie may have been delivered over a rewritten path, as with NAT."""

    def expect_refusal(self, host: Host, name: bytes) -> None:
        """Expect a server to refuse a key, cluster key or `PLAINTEXT` while it has this disk."""
        self._refusing[host.address, name] = host.disk

    def allow(self, name: bytes) -> None:
        """Undo `expect_refusal` of `name` for all servers."""
        self._refusing = {key: disk for key, disk in self._refusing.items() if key[1] != name}

    def send_from_silent_address(self, datagram: Captured, times: int) -> None:
        """Send copies of a datagram, four per second, from a new address that never responds."""
        net, port = divmod(len(self._allowance), 60_000)
        silent = Address(f"10.9.0.{net + 1}", port + 1)
        self._allowance[silent] = 0
        network = self._world.network

        def send() -> None:
            self._allowance[silent] += 3 * len(datagram.data)
            network.inject(silent, datagram.target, datagram.data)

        for turn in range(times):
            network.loop.call_at(network.loop.now + turn / 4, send, context=network.context)

    def sent(self, source: Address, target: Address, data: bytes) -> None:
        """Check a sent datagram for nonce reuse, plaintext leaks and traffic amplification."""
        world = self._world
        if key_name_of(data) != PLAINTEXT:
            host = world.host_at.get(target)
            start, clock = (0, 0.0) if host is None else (host.starts, host.clock)
            original = _Original(data, source, target, start, clock)
            if self._originals.setdefault(_key_and_nonce(data), original).data != data:
                self._fail(f"nonce: {source} encrypted two plaintexts with one key and nonce")
        elif self._requires_encryption(source) and not _may_be_plaintext(data):
            self._fail(f"plain: {source} sent a frame of kind {data[3]} to {target} unencrypted")
        for message, _size in self._forwarded_for_silent_addresses(data):
            self._in_flight[target, message] += 1
        if target in self._allowance:
            self._allowance[target] -= len(data)
            if self._allowance[target] < 0:
                self._fail(f"three-times: {source} sent too many bytes to an unverified address")
        else:
            for listener in self.listeners:
                listener(Captured(world.loop.now, source, target, data))

    def arrives(self, source: Address, target: Address, data: bytes, receive: Receive) -> None:
        """Deliver a datagram, and check that the receiver accepted it only if it was valid."""
        driver = getattr(receive, "__self__", None)
        assert isinstance(driver, Driver)
        self._credit_duplicates(target, data)
        name = key_name_of(data)
        original = self._originals.get(_key_and_nonce(data))
        frames = _frames_in(driver)
        if name != PLAINTEXT and (original is None or original.data != data):
            table_size = _table_size(driver)
            receive(data, source)
            if _frames_in(driver) > frames or _table_size(driver) > table_size:
                self._fail(f"tag: {target} accepted or stored data from a forged datagram")
            return
        if (
            original
            and data[2] == _CONTROL
            and (source, target) != (original.source, original.target)
        ):
            self._translated.add((target, source))
            if original.source not in self._world.host_at and target != original.target:
                # A client accepts the reply to its hello from any address, so this hello may
                # complete a redirected handshake without a rewritten reply.
                self._translated.add((original.source, original.target))
        receive(data, source)
        if _frames_in(driver) == frames:
            return
        if name != PLAINTEXT:
            assert original is not None
            if (violation := self._find_violation(original, source, target)) is not None:
                self._fail(f"{violation}, from {source}, was accepted by {target}")
            original.accepted = True
        elif self._requires_encryption(target):
            self._fail(f"plain: {target} accepted an unencrypted datagram from {source}")

    def _credit_duplicates(self, target: Address, data: bytes) -> None:
        """Count the network's copy of a forwarded request as bytes sent in its client's name.

        Without encryption, a unit cannot tell it from a retransmission, which it must answer.
        Messages that a server itself sends twice get no credit.
        """
        for message, size in self._forwarded_for_silent_addresses(data):
            if self._in_flight[target, message]:
                self._in_flight[target, message] -= 1
            else:
                self._allowance[message.client] += 3 * size

    def _forwarded_for_silent_addresses(self, data: bytes) -> Iterator[tuple[_Forwarded, int]]:
        """Yield a plaintext datagram's messages on behalf of silent addresses, with their sizes."""
        if not self._allowance or key_name_of(data) != PLAINTEXT:
            return
        for frame in decode_untrusted(data).frames:
            if frame.kind in _FORWARDED_KINDS and frame.fragments == 1:
                body = frame.payload
                message = decode_body(frame.kind, frame.request, frame.epoch, frame.offset, body)
                assert isinstance(message, _Forwarded)
                if message.client in self._allowance:
                    yield message, HEADER_BYTES + len(body)

    def _find_violation(self, original: _Original, source: Address, target: Address) -> str | None:
        """Return the rule that forbids accepting an encrypted datagram, or None."""
        name, direction = key_name_of(original.data), original.data[2]
        host = self._world.host_at.get(target)
        if RECOVERY_ADDRESS in (target, original.source):
            return None if direction == _TO_SERVER else "role: a reply under a client's key"
        if host is None:
            # Clients match replies by request id, so they may accept duplicates.
            is_own = direction == _TO_CLIENT and self._world.key_at.get(target) == name
            return None if is_own else "role: a datagram that is not a reply under its key"
        other_target, other_source = target != original.target, source != original.source
        is_direct = (original.source, original.target) not in self._translated
        from_server = original.source in self._world.host_at
        is_old = host.starts != original.start or host.clock > original.clock + AGE_S_MAX
        rules = (
            (direction != _TO_SERVER, "role: a reply under a client's key"),
            (source in self.role_violators, "role: a frame beyond its sender's role"),
            (other_target and is_direct, "pass: a datagram for another server"),
            (other_source and is_direct, "pass: a datagram with another source address"),
            (
                other_target and other_source and from_server,
                "pass: a datagram with both ends changed",
            ),
            (is_old and not other_target, "pass: a datagram for an earlier process or minute"),
            (original.accepted, "copy: a replayed datagram"),
            (self._refuses(target, name), "revoked: a datagram under a revoked key"),
            (self._refuses(target, name[:4]), "revoked: a datagram under a revoked cluster key"),
        )
        return next((text for is_broken, text in rules if is_broken), None)

    def _requires_encryption(self, address: Address) -> bool:
        return address in self._world.key_at or self._refuses(address, PLAINTEXT)

    def _refuses(self, address: Address, name: bytes) -> bool:
        disk = self._refusing.get((address, name))
        return disk is not None and disk is self._world.host_at[address].disk

    def _fail(self, text: str) -> None:
        self._world.fail(RuleBroken(text))


def _frames_in(driver: Driver) -> int:
    """Return `driver.counters().frames_in`, without the cost of collecting all counters."""
    compiled = 0 if driver._fast_path is None else driver._fast_path.counts()[2]
    return driver.link.counters.frames_in + compiled


def _table_size(driver: Driver) -> int:
    """Return the size of a cipher's tables, without counters. The Rust one exposes only one."""
    if driver.handshaker is None:
        return 0
    cipher = driver.handshaker.cipher
    tables = [each for name, each in getattr(cipher, "__dict__", {}).items() if name != "_drops"]
    return sum(len(each) for each in (*tables, cipher.last_seen()) if isinstance(each, dict | list))

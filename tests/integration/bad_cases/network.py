"""A private test network that drops or duplicates datagrams, or limits their length.

The network is a namespace with its own loopback, and contains every process that the test starts
inside it. nft rules drop selected datagrams in one or both directions, and count them, so that a
test can confirm that a message was blocked.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from corfu.messages import KIND_OF, Message

_CLONE_NEWNET = 0x40000000
_UDP = "meta l4proto udp"
_KIND_BITS = (8 + 3) * 8
"""Bit offset of the first frame's kind: after 8 bytes of UDP header and 3 of the frame."""
_BODY_LENGTH_BITS = (8 + 16) * 8


class Cut:
    """A rule that drops matching datagrams until it is healed."""

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def dropped(self) -> int:
        """How many datagrams were dropped."""
        listed = json.loads(_nft("-j", f"list chain inet cuts {self._name}"))
        return sum(_packets(each) for each in listed["nftables"])

    def heal(self) -> None:
        """Let the datagrams through again."""
        _nft(f"flush chain inet cuts {self._name}; delete chain inet cuts {self._name}")


class OwnNetwork:
    """The network namespace of a test."""

    def __init__(self) -> None:
        # Loopback would deliver a burst as one long packet, but a real path carries each datagram
        # separately.
        subprocess.run(["ip", "link", "set", "lo", "gso_max_segs", "1"], check=True)
        _nft("add table inet cuts")
        # Every IP packet passes this hook exactly once, before fragments are reassembled.
        _nft(
            "add table netdev path; add chain netdev path in "
            "{ type filter hook ingress device lo priority 0; }"
        )
        self._cuts = 0

    def cut(
        self,
        *,
        sources: Iterable[int] = (),
        targets: Iterable[int] = (),
        message: type[Message] | None = None,
        body_bytes_min: int = 0,
    ) -> Cut:
        """Drop datagrams between the given ports. An empty list matches any port.

        Args:
            sources: Source ports.
            targets: Destination ports.
            message: Match only datagrams that begin with this kind of message.
            body_bytes_min: Match only datagrams that begin with a message of at least this size.
        """
        self._cuts += 1
        name = f"cut{self._cuts}"
        matches = [
            f"udp {end} {{ {', '.join(map(str, ports))} }}"
            for end, ports in (("sport", tuple(sources)), ("dport", tuple(targets)))
            if ports
        ]
        if message is not None:
            matches.append(f"@th,{_KIND_BITS},8 {KIND_OF[message]}")
        if body_bytes_min:
            matches.append(f"@th,{_BODY_LENGTH_BITS},32 >= {body_bytes_min}")
        assert matches
        _nft(
            f"add chain inet cuts {name} {{ type filter hook input priority 0; }}; "
            f"add rule inet cuts {name} {' '.join(matches)} counter drop"
        )
        return Cut(name)

    def lose(self, percent: int) -> None:
        """Drop a percentage of the datagrams at random."""
        _nft(f"add rule netdev path in {_UDP} {_chance(percent)} counter drop")

    def duplicate(self, percent: int) -> None:
        """Duplicate a percentage of the datagrams at random."""
        # The copy passes this hook again, so it may also be duplicated or lost.
        _nft(f'add rule netdev path in {_UDP} {_chance(percent)} counter dup to "lo"')

    def swallow_longer_than(self, packet_bytes: int) -> None:
        """Silently drop every longer IP packet, like a path with an MTU black hole."""
        _nft(f"add rule netdev path in {_UDP} ip length > {packet_bytes} counter drop")

    def heal(self) -> None:
        """Stop losing, duplicating and black-holing packets."""
        _nft("flush chain netdev path in")

    def set_mtu(self, packet_bytes: int) -> None:
        """Make `packet_bytes` the length of the longest IP packet."""
        subprocess.run(["ip", "link", "set", "lo", "mtu", str(packet_bytes)], check=True)

    def let_through_only(self, mark: int) -> None:
        """Drop every datagram without this mark. Packet sockets on loopback still see it."""
        _nft(
            "add chain inet cuts marked { type filter hook input priority 0; }; "
            f"add rule inet cuts marked {_UDP} mark != {mark} counter drop"
        )

    def answers_only(self, servers: Iterable[int]) -> Cut:
        """Admit datagrams to unlisted ports only from peers that the port has contacted.

        This emulates a stateful firewall in front of the clients that send from now on. Servers may
        still be probing the closed ports of earlier ones.
        """
        self._cuts += 1
        name = f"cut{self._cuts}"
        from_client = f"udp sport != {{ {', '.join(map(str, servers))} }}"
        _nft(
            f"add chain inet cuts {name} {{ type filter hook input priority 0; }}; "
            f"add set inet cuts {name} {{ type inet_service; flags dynamic; }}; "
            f"add chain inet cuts {name}_sent {{ type filter hook output priority 0; }}; "
            f"add rule inet cuts {name}_sent {from_client} add @{name} {{ udp sport }}; "
            f"add rule inet cuts {name} udp dport @{name} ct state new counter drop"
        )
        return Cut(name)

    @property
    def hits(self) -> list[int]:
        """Number of packets that each loss, duplication or length rule matched, in rule order."""
        listed = json.loads(_nft("-j", "list chain netdev path in"))
        return [_packets(each) for each in listed["nftables"] if "rule" in each]

    @property
    def fragments(self) -> int:
        """How many fragments IP has made of datagrams that were too long for the path."""
        return _ip_statistics()["FragCreates"]


@contextlib.contextmanager
def own_network() -> Iterator[OwnNetwork]:
    """Move this thread, and the processes that it starts, into a new network namespace.

    Skips the test if that is not possible.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux, to make a network namespace")
    if shutil.which("nft") is None or shutil.which("ip") is None:
        pytest.skip("needs nft and ip: install nftables and iproute2")
    with _namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield OwnNetwork()


@contextlib.contextmanager
def _namespace() -> Iterator[None]:
    libc = ctypes.CDLL(None, use_errno=True)
    before = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        if libc.unshare(_CLONE_NEWNET) != 0:
            pytest.skip(f"no network namespace: {os.strerror(ctypes.get_errno())}")
        try:
            yield
        finally:
            # The namespace is deleted when its last process exits.
            assert libc.setns(before, _CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
    finally:
        os.close(before)


def _nft(*arguments: str) -> str:
    return subprocess.run(
        ["nft", *arguments],
        check=True,
        stdout=subprocess.PIPE,
        text=True,
    ).stdout


def _packets(listed: dict[str, Any]) -> int:
    parts = listed.get("rule", {}).get("expr", [])
    return sum(part["counter"]["packets"] for part in parts if "counter" in part)


def _chance(percent: int) -> str:
    return f"numgen random mod 100 < {percent}"


def _ip_statistics() -> dict[str, int]:
    """Return the counters of IP in this thread's network."""
    lines = Path("/proc/thread-self/net/snmp").read_text().splitlines()
    names, values = (line.split()[1:] for line in lines if line.startswith("Ip:"))
    return dict(zip(names, map(int, values), strict=True))

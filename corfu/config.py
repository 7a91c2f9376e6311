"""Protocol constants, and the settings that clients and servers share.

Settings are immutable, have their unit in their name, and are validated on construction.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from msgspec import Struct, structs

ENTRY_BYTES_MAX = 1 << 20
"""The maximum size of an encoded entry, including its records."""

CHAIN_UNITS_MAX = 64
"""The maximum number of units in a chain."""

MIN_REPLICAS_DEFAULT = 2
"""The default number of units that a chain needs to take appends, unless chains are shorter."""

BURST_BYTES_MAX = 64 << 10
"""A message up to this size is sent in one burst. Larger ones use an acknowledged transfer."""

SMALL_DATAGRAM_BYTES_MAX = 512
"""The UDP payload that every path must carry. Up to this size, nothing is probed or segmented."""

LAYOUT_POLL_S = 10.0
"""Interval at which clients and spares ask for the current replicas: `clients-know-a-replica`."""

PART_BYTES_MAX = BURST_BYTES_MAX - 256
"""The maximum payload of one part of a Read reply, so that the part fits in one burst.

A larger Read is answered in several parts. A separate request per part would cost the client as
much as the data does, and a larger message would be a transfer, acknowledged every 16 KB.
"""

RECEIVE_BUFFER_BYTES_MIN = 2 << 20
"""The receive buffer size below which `corfu status` warns: half of what servers request."""

COMMIT_WAIT_COUNTER = "commit_wait_us"
"""Counter of a server: the age of the journal commit that its disk worker is executing, or 0."""

CHECK_WAIT_COUNTER = "disk_check_wait_us"
"""Counter of a server: for how long its disk has finished no work. It is absent if none waits."""

CHECK_ERROR_COUNTER = "disk_check_errno"
"""Counter of a server: the error number of its last disk check, if that has failed."""

HUNG_S = 3.0
"""A replica's disk counts as hung once a write has taken this long."""

DISK_DOWN_S = 10.0
"""A unit or an archiver stops answering once its disk has finished no work for this long."""

RECEIVE_BUFFER_COUNTER = "receive_buffer_bytes"
"""The name of the server counter with the receive buffer size that the kernel granted."""

CIPHER_OVERHEAD_BYTES = 52
"""The bytes that encryption adds to a datagram: its header and authentication tag."""

HELD_MAX = 1024
"""The maximum number of held offsets in a fill list, and of offsets in a Copy or Inspect."""

NOTICE_ENTRIES_MAX = 40
"""The maximum entries in one `Durable`, so that it always fits in a 1,200-byte datagram."""

BLOCK_OFFSETS = 1024
"""Offsets per block in a unit's report of the offsets that it holds."""

TOKENS_PER_REQUEST_MAX = 4096
"""The most tokens that the leader grants to one request."""

WINDOW_OFFSETS_MAX = 1 << 20
"""The largest window a leader reserves at once. A unit accepts tokens up to one window ahead."""


class LinkSettings(Struct, frozen=True, kw_only=True):
    """Settings for requests over UDP. See RFC 6298 (timers) and RFC 8085 (UDP usage)."""

    datagram_bytes_max: int = 1200
    """The largest UDP payload to send. A path that drops such datagrams gets smaller ones."""

    retransmit_s_initial: float = 0.1
    """The retransmission timeout until the first round trip to a peer has been measured."""

    retransmit_s_min: float = 0.03
    """The minimum retransmission timeout for nearby peers. See `corfu.link.peers.FAR_S`."""

    retransmit_s_max: float = 2.0
    window_bytes_initial: int = 512 << 10
    window_bytes_min: int = 64 << 10
    window_bytes_max: int = 8 << 20
    """The limit on request bytes in flight to one peer. `Peer` adjusts the window."""

    retry_budget_ratio: float = 0.1
    """The long-run limit on retransmissions per first send, beyond `retry_budget_burst`."""

    retry_budget_burst: int = 64
    reassembly_bytes_max: int = 32 << 20
    reassembly_s_max: float = 10.0
    transfer_s_max: float = 5.0
    """The time after which a large one-way message, such as a forwarded entry, is dropped."""

    transfers_bytes_max: int = 64 << 20
    """The limit on bytes of large one-way messages that are buffered until they are delivered.

    Replies may use half of it, and the replies to one address an eighth. A reply that does not fit
    is dropped, and the peer requests it again.
    """

    asks_max: int = 65536
    """The maximum number of requests awaiting a reply. Further requests are refused."""

    raises_datagram_size: bool = False
    """Whether paths with bulk data may exceed `datagram_bytes_max` (rule `bulk-paths-are-raised`).

    It is set where the user has chosen no size.
    """

    def __post_init__(self) -> None:
        if not 256 <= self.datagram_bytes_max <= 65507:
            raise ValueError("datagram_bytes_max must be in [256, 65507]")
        if not 0 < self.retransmit_s_min <= self.retransmit_s_max:
            raise ValueError("retransmit_s_min must be above 0 and at most retransmit_s_max")


LOOPBACK_DATAGRAM_BYTES_MAX = 65_000
"""The default `datagram_bytes_max` if all peers are on loopback, whose MTU is 65,536.

An entry of the usual size then fits in one datagram, with all its headers.
"""


# Parsing of settings from command-line options, such as `--set linger_s=0.01`.

Scalar = bool | int | float | str


def parse_settings(defaults: Struct, texts: Iterable[str]) -> dict[str, Scalar]:
    """Parse `name=value` texts into keyword arguments for `msgspec.structs.replace`.

    Each value is JSON and must have the type of its default. If a name repeats, the last one wins.

    Raises:
        ValueError: A name is unknown or a value is invalid. The message is written for the user.
    """
    names = {
        name: value for name, value in structs.asdict(defaults).items() if isinstance(value, Scalar)
    }
    found: dict[str, Scalar] = {}
    for text in texts:
        name, sign, value = text.partition("=")
        if not sign or name not in names:
            raise ValueError(
                f"{text}: expected NAME=VALUE, where NAME is one of {', '.join(names)}"
            )
        found[name] = _value(text, value, names[name])
    structs.replace(defaults, **found)
    return found


def _value(text: str, value: str, default: Scalar) -> Scalar:
    try:
        found = json.loads(value)
    except json.JSONDecodeError:
        found = None
    if isinstance(default, float) and type(found) is int:
        return float(found)
    if type(found) is type(default):
        assert isinstance(found, Scalar)
        return found
    raise ValueError(f"{text}: expected a JSON value of type {type(default).__name__}")

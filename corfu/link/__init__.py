"""The link: reliable requests over unreliable datagrams, without I/O.

`core` holds the requests and large bodies in flight, and is what a driver uses. `peers` tracks each
peer's round-trip time, window and address validation. `transfer` fragments and reassembles bodies,
and has the timers and counters.

When keys are used, `cipher` and `handshake` sit between the link and the socket. `access` defines
their policy and error messages.
"""

from __future__ import annotations

from corfu.link.access import KeyPolicy
from corfu.link.core import Delivery, Link
from corfu.link.counters import LinkCounters

__all__ = ["Delivery", "KeyPolicy", "Link", "LinkCounters"]

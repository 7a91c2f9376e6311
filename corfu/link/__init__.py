"""The link: requests, repeated until answered, over datagrams that get lost. No I/O in here.

`core` is what a driver holds, with the requests and large bodies under way. `peers` is what it
knows of those at the other end: round trips, windows, who has shown that it hears us. `transfer`
cuts bodies into fragments and joins them again, and has the timers and the counters. With a key,
`seal` and `guard` stand between link and socket; `access` has their policy and their refusals.
"""

from __future__ import annotations

from corfu.link.access import KeyPolicy
from corfu.link.core import Delivery, Link
from corfu.link.transfer import LinkCounters

__all__ = ["Delivery", "KeyPolicy", "Link", "LinkCounters"]

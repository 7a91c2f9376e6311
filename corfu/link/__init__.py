"""The link: reliable requests over unreliable datagrams, without I/O.

A driver uses `core.Link`, which combines these parts:

- Sending: `sender` retransmits pending requests and runs transfers, whose state is in `transfer`
  and whose timers are in `deadlines`. `peers` has each peer's round-trip estimate and congestion
  window. `outbox` packs frames into datagrams, and `keepalive` keeps firewalls open.
  `path_mtu` and `path_raising` find the datagram size of each path, and store it in `path_sizes`.
  `path_segmentation` finds the paths that lose segmented sends, and `receive_buffers` has the sizes
  of the peers' buffers.
- Receiving: `reassembly` joins fragments, and `foreign_clusters` detects other clusters.
- Server protection: `address_validation` prevents traffic amplification, and `transfer_quota`
  limits the memory of large replies.
- Shared: `control` encodes acknowledgements and probes, and `counters` has the statistics.

When keys are used, `cipher` and `handshake` sit between the link and the socket. `access` defines
their policy and error messages.
"""

from __future__ import annotations

from corfu.link.access import KeyPolicy
from corfu.link.core import Delivery, Link
from corfu.link.counters import LinkCounters

__all__ = ["Delivery", "KeyPolicy", "Link", "LinkCounters"]

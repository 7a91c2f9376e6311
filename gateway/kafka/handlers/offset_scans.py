"""Detection of clients that ask for the offsets of all partitions one by one, as lag exporters do.

Confirming the tail costs three times as much as the rest of a ListOffsets request, so the requests
of such a scan share a confirmation. That hides no Kafka batch, because the leader has applied all
that it has acknowledged. It may hide a trim, a topic's deletion or its first native records, for at
most `_CONFIRMED_S`.
"""

from __future__ import annotations

import math

from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import find_led_partition
from corfu.gateway.kafka.messages import ListOffsetsRequest
from corfu.gateway.kafka.state.errors import Code

_CONFIRMED_S = 0.01
_SCAN_REQUESTS_MIN = 32
_PAUSE_S = 0.1
"""A longer pause between two requests ends a scan."""


class OffsetScan:
    """One connection's series of ListOffsets requests, each for one partition.

    Attributes:
        confirmed_at: The time at which the connection's last successful catch-up began.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.confirmed_at = -math.inf
        self._recent: dict[tuple[str, int, int], None] = {}

    def needs_catch_up(self, request: ListOffsetsRequest) -> bool:
        """Add a request to the series. Return False if it may use the last confirmation."""
        if len(request.topics) != 1 or len(request.topics[0].partitions) != 1:
            return True
        name, (asked,) = request.topics[0].name, request.topics[0].partitions
        led = find_led_partition(self._broker, name, asked.partition_index)
        if isinstance(led, Code):
            return True
        key = led.topic.name, asked.partition_index, asked.timestamp
        age_s, recent = self._broker.now() - self.confirmed_at, self._recent
        # A client that repeats a question is looking for a change.
        if age_s > _PAUSE_S or key in recent:
            recent.clear()
        recent[key] = None
        if len(recent) <= _SCAN_REQUESTS_MIN:
            return True
        del recent[next(iter(recent))]
        # Native writers and transaction coordinators add offsets without this gateway.
        has_other_writers = not led.topic.is_removable or bool(led.partition.open)
        return has_other_writers or age_s >= _CONFIRMED_S

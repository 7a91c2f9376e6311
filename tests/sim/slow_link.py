"""A link with a long round trip and a limited rate between one simulated client and the cluster."""

import math


class SlowLink:
    """Delays the traffic of the next client. A queue of `queue_s` precedes each direction."""

    def __init__(self, scenario, round_trip_s, bytes_per_s=math.inf, queue_s=1.0):
        self._scenario, self._client = scenario, len(scenario.client_addresses)
        self._delay_s, self._bytes_per_s, self._queue_s = round_trip_s / 2, bytes_per_s, queue_s
        self._idle_at = {True: 0.0, False: 0.0}
        self.received_bytes = self.dropped_bytes = 0
        self._inject, scenario.network.inject = scenario.network.inject, self._carry

    def _carry(self, source, target, data):
        own, loop = self._scenario.client_addresses[self._client :][:1], self._scenario.loop
        if not (is_inbound := target in own) and source not in own:
            self._inject(source, target, data)
        elif (start := max(loop.now, self._idle_at[is_inbound])) > loop.now + self._queue_s:
            self.dropped_bytes += len(data)
        else:
            self.received_bytes += is_inbound * len(data)
            self._idle_at[is_inbound] = end = start + len(data) / self._bytes_per_s
            context = self._scenario.network.context
            loop.call_at(end + self._delay_s, self._inject, source, target, data, context=context)

"""The timeouts of open transactions, on their coordinator's monotonic clock. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.gateway.kafka.state.transactions import TransactionalProducer


class TransactionTimeouts:
    """Times transactions, so that a step of the sequencer time neither ends nor prolongs them."""

    def __init__(self) -> None:
        self._deadlines: dict[tuple[str, int], float] = {}
        """The deadline of each transaction, by its transactional id and its stored start time."""

    def overdue(
        self, producers: Mapping[str, TransactionalProducer], now: float, wall_ms: int
    ) -> list[str]:
        """Return the ids whose time is over. `producers` are all that have an open transaction."""
        known, self._deadlines = self._deadlines, {}
        for name, each in producers.items():
            # Only the age at the first call comes from the stored time, which a failover keeps.
            left_ms = each.timeout_ms - max(0, wall_ms - each.began_ms)
            key = name, each.began_ms
            self._deadlines[key] = known.get(key, now + left_ms / 1000)
        return [name for (name, _), deadline in self._deadlines.items() if deadline <= now]

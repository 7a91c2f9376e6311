"""Timeouts whose start is stored in the gateway state: those of transactions and idle ids."""

from __future__ import annotations

import math
from collections.abc import Mapping

from corfu.client.log_client import LogClient
from corfu.gateway.kafka.state.commands import ExpireTransaction
from corfu.gateway.kafka.state.transactions import TransactionalProducer

from .broker import Broker
from .upgrade import append_command


class StoredTimeouts:
    """Times on the monotonic clock, so that a clock step neither ends nor prolongs a timeout.

    The sequencer time only gives the ages at the first call, so that a restart keeps them. A start
    that appears later counts as lying between the previous call and the present.
    """

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._called_at = -math.inf
        self._began: dict[tuple[str, int], float] = {}
        """The monotonic time of each start, by its name and its stored time."""

    def ages_ms(self, starts_ms: Mapping[str, int]) -> dict[str, float]:
        """Return the age of each stored start, and forget those that are no longer given."""
        now, wall_ms = self._log.endpoint.now(), self._log.clock.unix_ms()
        known, self._began = self._began, {}
        for name, start_ms in starts_ms.items():
            began = max(self._called_at, now - max(0, wall_ms - start_ms) / 1000)
            self._began[name, start_ms] = known.get((name, start_ms), began)
        self._called_at = now
        return {name: 1000 * (now - began) for (name, _), began in self._began.items()}

    def overdue(self, producers: Mapping[str, TransactionalProducer]) -> list[str]:
        """Return the ids whose open transaction has timed out, or that were idle for too long."""
        ages_ms = self.ages_ms({name: each.changed_ms for name, each in producers.items()})
        return [name for name, each in producers.items() if ages_ms[name] >= each.limit_ms]


async def write_expiry(broker: Broker, name: str, deadline_ms: int, slot: int | None) -> bool:
    """Expire an overdue transactional id. Return True if that has aborted a transaction.

    Raises:
        UnavailableError, AppendError: The id may or may not have expired.
    """
    command = ExpireTransaction(name)
    if deadline_ms <= broker.wall_ms():
        return await broker.write(command, slot)
    # The clock was ahead when the transaction began. Replay compares the stored time with the
    # timestamp of the command's entry, so that must be on the same clock.
    await append_command(broker.log, command, 1000 * deadline_ms)
    await broker.catch_up()
    producer = broker.state.transactions.transactors.get(name)
    return producer is not None and producer.changed_ms == deadline_ms

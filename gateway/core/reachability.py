"""Detects that a gateway cannot reach the storage units, and decides when it gives up its slots.

Heartbeats go to the sequencer, so such a gateway would otherwise keep slots that it cannot serve.
It first reports the problem in its member label. It withdraws only if another gateway does not
report it too: while the units are down for everyone, moving slots would only add a rebalance to the
outage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UnavailableError
from corfu.messages import CUT_OFF_SUFFIX, Inspect
from corfu.ports import UnansweredError
from corfu.types import Address, Offset

from .membership import GatewayMembership, live_gateways
from .tasks import LOG

_PROBE_INTERVAL_S = 2.0
"""The pause between probes while the units answer."""

_PROBE_S = 1.0
"""The timeout of a probe, and the interval between probes after one has failed."""

_FAILURES_TO_REPORT = 4
"""Consecutive failed probes before the report. By then the leader has replaced a dead unit."""

_FAILURES_TO_WITHDRAW = 4
"""Further failed probes before withdrawing. By then other affected gateways have reported too."""

_SUCCESSES_MIN, _SUCCESSES_MAX = 3, 60
"""Consecutive successful probes before rejoining. The number doubles with each withdrawal."""

_STABLE_S = 600.0
"""A gateway that has served for this long needs only `_SUCCESSES_MIN` probes again."""


class ReachabilityMonitor:
    """Probes the units, and withdraws the gateway from its group while it alone is cut off.

    It counts probes and not time, so a stall of this process is not mistaken for a failure.
    """

    def __init__(
        self,
        log: LogClient,
        membership: GatewayMembership,
        catch_up: Callable[[], Awaitable[None]],
        replayed: Callable[[], int],
    ) -> None:
        """`catch_up` waits for replay, and `replayed` returns the offset that it has reached."""
        self._log = log
        self._membership = membership
        self._catch_up = catch_up
        self._replayed = replayed

    async def run(self) -> None:
        """Monitor the units until cancelled."""
        now, successes, stable_at = self._log.endpoint.now, _SUCCESSES_MIN, 0.0
        while True:
            await self._wait_for_failure()
            self._membership.set_cut_off(True)
            if await self._should_withdraw():
                LOG.warning("handing all slots to the gateways that reach the storage units")
                self._membership.withdraw()
                is_stable = now() >= stable_at
                successes = _SUCCESSES_MIN if is_stable else min(2 * successes, _SUCCESSES_MAX)
                await self._wait_for_recovery(successes)
                await self._replay_backlog()
                stable_at = now() + _STABLE_S
            LOG.info("the storage units answer again")
            self._membership.set_cut_off(False)

    async def _wait_for_failure(self) -> None:
        failures, silent = 0, list[Address]()
        while failures < _FAILURES_TO_REPORT:
            if not failures:
                await self._log.endpoint.sleep(_PROBE_INTERVAL_S)
            silent = await self._probe()
            failures = failures + 1 if silent else 0
        LOG.warning("cannot reach the storage units at %s", ", ".join(map(str, silent)))

    async def _should_withdraw(self) -> bool:
        """Return True once another gateway should take over, or False once the units answer."""
        failures = 0
        while failures < _FAILURES_TO_WITHDRAW:
            if not await self._probe():
                return False
            failures = failures + 1 if await self._others_serve() else 0
        return True

    async def _wait_for_recovery(self, wanted: int) -> None:
        successes = 0
        while successes < wanted:
            if await self._probe():
                successes = 0
            elif await self._others_serve():
                successes += 1
                await self._log.endpoint.sleep(_PROBE_S)
            else:
                return

    async def _replay_backlog(self) -> None:
        """Replay for as long as that makes progress, since slots are unavailable until it ends."""
        before = -1
        while before != (before := self._replayed()):
            with suppress(UnavailableError):
                await self._catch_up()
                return

    async def _others_serve(self) -> bool:
        """Return True if another gateway is known to be alive and not cut off."""
        try:
            deadline = self._log.endpoint.now() + _PROBE_S
            members = await live_gateways(self._log, deadline, self._membership.group)
        except UnavailableError:
            return False
        return any(
            each.member != self._membership.member
            and each.label
            and not each.label.endswith(CUT_OFF_SUFFIX)
            for each in members
        )

    async def _probe(self) -> list[Address]:
        """Return the heads and tail units of the current chains that do not answer."""
        cluster = self._log.internals.backend.cluster
        ends = {
            id_ for chain in cluster.layout.open_segment.chains for id_ in chain[:1] + chain[-1:]
        }
        addresses = [cluster.layout.unit(id_).address for id_ in sorted(ends)]
        answers = await asyncio.gather(*map(self._answers, addresses))
        silent = [address for address, ok in zip(addresses, answers, strict=True) if not ok]
        if silent:
            # The leader may have replaced these units.
            await cluster.refresh()
        return silent

    async def _answers(self, address: Address) -> bool:
        endpoint = self._log.endpoint
        # Units of every version answer `Inspect`, in any epoch and even with a full disk.
        message = Inspect(endpoint.new_request(), Offset(0), Offset(1))
        deadline = endpoint.now() + _PROBE_S
        try:
            await endpoint.ask(address, message, _PROBE_S)
        except (UnansweredError, CorfuError):
            await endpoint.sleep(max(deadline - endpoint.now(), 0))
            return False
        return True

"""`PipelineSupport`: whether the units of the current epoch store a client's entries in order.

Units of release 0.6 ignore an entry's predecessor. A failover could then fail the appends in
flight, so a client keeps only one entry in flight while any such unit is in the open segment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.client.cluster import Cluster, Spawn
from corfu.cluster.layout import Layout
from corfu.messages import FEATURE_PREDECESSORS
from corfu.types import Epoch


class PipelineSupport:
    """Asks the units once in each epoch, because a unit's upgrade or downgrade begins a new one."""

    def __init__(self, cluster: Cluster, spawn: Spawn, on_change: Callable[[], None]) -> None:
        """`on_change` is called after `is_enabled` has changed."""
        self.is_enabled = False
        """Whether an entry may be written while its predecessor is in flight."""
        self.epoch: Epoch | None = None
        """The epoch whose units were last asked; None until the client appends."""
        self._cluster = cluster
        self._spawn = spawn
        self._on_change = on_change

    def update(self) -> None:
        """Ask the units of the current epoch, unless that has begun."""
        layout = self._cluster.layout
        if layout.epoch != self.epoch:
            self.epoch = layout.epoch
            self._set(is_enabled=False)
            self._spawn(self._ask(layout))

    async def _ask(self, layout: Layout) -> None:
        cluster, chains = self._cluster, [each for each in layout.open_segment.chains if each]
        budget_s, backoff = cluster.settings.unit_budget_s, cluster.backoff()
        silent = [id_ for chain in chains for id_ in chain]
        # A client can append without reaching the units in the middle of a chain.
        required = {id_ for chain in chains for id_ in (chain[0], chain[-1])}
        while layout.epoch == self.epoch:
            if required.isdisjoint(silent):
                self._set(is_enabled=True)
                return
            asks = (cluster.options_of(layout.unit(id_).address, budget_s) for id_ in silent)
            answers = dict(zip(silent, await asyncio.gather(*asks), strict=True))
            if any(
                features and not features & FEATURE_PREDECESSORS for features in answers.values()
            ):
                return
            silent = [id_ for id_, features in answers.items() if not features]
            if not required.isdisjoint(silent):
                await cluster.endpoint.sleep(backoff.next_s())

    def _set(self, *, is_enabled: bool) -> None:
        if is_enabled != self.is_enabled:
            self.is_enabled = is_enabled
            self._on_change()

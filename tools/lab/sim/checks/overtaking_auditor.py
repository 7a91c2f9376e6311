"""Checks that later appends pass one and make it fail only while a whole chain is down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from corfu.client.appends.order import OVERTAKEN, AppendOrder
from corfu.client.appends.packing import OutgoingEntry
from corfu.errors import NotAppendedError
from corfu.sequencer.state.directory import Directory
from corfu.tools.lab.sim.world import World
from corfu.types import Slot, UnitId

from .invariants import RuleBroken

RULES = {
    "overtaken": "an append is overtaken only after a whole chain has left the open segment",
}


class _ChainHistory:
    """Follows the chains of the open segment through all epochs."""

    def __init__(self, world: World) -> None:
        self.has_lost_chain = False
        self._world = world
        self._chains: set[tuple[UnitId, ...]] = set()
        self._earlier_hook = world.on_chosen
        world.on_chosen = self._on_chosen

    def _on_chosen(self, slot: Slot, value: bytes, directory: Directory) -> None:
        if self._earlier_hook is not None:
            self._earlier_hook(slot, value, directory)
        self.update()

    def update(self) -> None:
        """Compare the newest layout with the earlier ones."""
        layouts = (state.active for state in self._world.states())
        if (layout := max(layouts, key=lambda each: each.epoch, default=None)) is not None:
            chains = set(filter(None, layout.open_segment.chains))
            in_use = {id_ for chain in chains for id_ in chain}
            self.has_lost_chain |= bool(in_use) and any(map(in_use.isdisjoint, self._chains))
            self._chains |= chains


@contextmanager
def audited_overtaking(world: World) -> Iterator[None]:
    """Check the errors of all clients during a block."""
    wait, chains = AppendOrder.wait, _ChainHistory(world)

    async def audited(order: AppendOrder, entry: OutgoingEntry) -> None:
        try:
            await wait(order, entry)
        except NotAppendedError as error:
            # No caller gets the error of an abandoned entry.
            if str(error) == OVERTAKEN and not entry.is_abandoned:
                world.count("appends overtaken")
                chains.update()
                if not chains.has_lost_chain:
                    text = f"an append failed at {world.loop.now:.6f} s, but no chain was down"
                    world.fail(RuleBroken(f"overtaken: {text}"))
            raise

    AppendOrder.wait = audited  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        AppendOrder.wait = wait  # type: ignore[method-assign]

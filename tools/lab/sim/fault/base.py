"""Definitions shared by all fault modules.

To add a fault, write a method in one of the `Faults` classes, and add its name to a list of kinds
in `options.py`. The scheduler is in `nemesis.py`.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Coroutine, Iterable

from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.replication_factor import copies_change, units_of_longer_chains
from corfu.tools.lab.sim.world import Host, World

FaultFunction = Callable[[random.Random], Coroutine[object, object, None]]
"""Coroutine function that injects one fault and undoes it, using the given random generator."""


class Faults:
    """Each public coroutine method is a fault, and options and reports use its name."""

    def __init__(self, world: World) -> None:
        self._world = world

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        methods = inspect.getmembers(type(self), inspect.iscoroutinefunction)
        return {name: getattr(self, name) for name, _ in methods if not name.startswith("_")}


def may_release_copies(states: Iterable[ReplicaState]) -> bool:
    """Return True if chains are about to lose units, so that their copies cannot be counted on."""
    return any(
        units_of_longer_chains(state.active, change.copies)
        for state in states
        if (change := copies_change(state)) is not None
    )


def any_host(world: World, rng: random.Random) -> Host:
    """Return a random machine of the cluster."""
    return rng.choice(world.hosts)


def restart_if_running(host: Host) -> None:
    """Kill a running process and start it again at once."""
    if host.running:
        host.kill()
        host.start()

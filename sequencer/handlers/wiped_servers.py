"""The leader's translation of a `DeclareWiped` into the folders that it concerns. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Container

from corfu.cluster.layout import Unit
from corfu.messages import DeclareWiped
from corfu.sequencer.state.archive_placement import placement_of
from corfu.sequencer.state.departures import departed_archivers
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.wiped_servers import ForgetServers
from corfu.types import Incarnation


def forget_command(
    message: DeclareWiped,
    state: ReplicaState,
    directory: Directory,
    is_dead: Callable[[Unit], bool],
    live_archivers: Container[Incarnation],
) -> ForgetServers:
    """Return the command for the named servers, except those that run or are in the layout."""
    in_use = {unit.id for unit in state.active.units}
    in_use |= {unit.id for unit in state.registered if not is_dead(unit)}
    ids = set(message.units) - in_use
    last_left = {gone.unit: gone.incarnation for gone in state.left if gone.unit in ids}
    spares = [(unit.id, unit.incarnation) for unit in state.registered if unit.id in ids]
    placement = placement_of(directory)
    archivers = (*departed_archivers(directory), *(placement.members if placement else ()))
    named = (each.id for each in archivers if each.address in message.archivers)
    absent = tuple(id_ for id_ in named if id_ not in live_archivers)
    return ForgetServers((*last_left.items(), *spares), absent)

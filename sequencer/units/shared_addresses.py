"""Rule `addresses-differ`: no two units of a segment are listed at one address. No I/O.

A ranged request names no unit, and its recipient applies it to its own chain. A unit that has
received the address of a dead one would therefore report the dead one's entries as not matching.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from corfu.cluster.layout import Unit
from corfu.cluster.placement import Chain
from corfu.types import Address, UnitId

DISCARD_PORT = 9
"""The port of the discard protocol (RFC 863), which never replies."""


def with_distinct_addresses(
    units: Sequence[Unit], segments: Iterable[Sequence[Chain]], heard_at: Mapping[UnitId, float]
) -> tuple[Unit, ...]:
    """Leave each shared address to the unit that replied last. The others get `DISCARD_PORT`."""
    addresses = {unit.id: unit.address for unit in units}
    if len({*addresses.values()}) == len(units):
        return tuple(units)
    displaced: set[UnitId] = set()
    for chains in segments:
        members = [id_ for chain in chains for id_ in chain]
        heard = sorted(filter(heard_at.__contains__, members), key=heard_at.__getitem__)
        owners = {addresses[id_]: id_ for id_ in heard}
        displaced.update(id_ for id_ in members if owners.get(addresses[id_], id_) != id_)
    return tuple(
        replace(unit, address=Address(unit.address.host, DISCARD_PORT))
        if unit.id in displaced
        else unit
        for unit in units
    )

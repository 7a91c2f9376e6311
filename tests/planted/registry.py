"""All planted bugs, by name."""

from __future__ import annotations

from . import (
    archive,
    chains,
    clients,
    copies,
    epochs,
    fan_out,
    indexes,
    kafka,
    keys,
    large,
    mirrors,
    open_tokens,
    order,
    parallel,
    paxos,
    placement,
    pulsar,
    pushes,
    queues,
    shared_stream,
    storage,
    streams,
    tenants,
    transactions,
    trims,
)
from .bug import Bug
from .harmless import HARMLESS
from .unfound import UNFOUND

_MODULES = (
    paxos,
    epochs,
    chains,
    parallel,
    fan_out,
    trims,
    placement,
    storage,
    clients,
    order,
    streams,
    large,
    open_tokens,
    keys,
    tenants,
    kafka,
    archive,
    copies,
    transactions,
    shared_stream,
    mirrors,
    pulsar,
    pushes,
    queues,
    indexes,
)

BUGS: dict[str, Bug] = {bug.name: bug for part in _MODULES for bug in part.BUGS}
"""The bugs that the simulator must find."""

ALL_CHANGES = BUGS | {bug.name: bug for bug in (*HARMLESS, *UNFOUND)}
"""All planted changes, including the harmless ones and the bugs that have not been found."""

"""A shared log: one totally ordered, write-once, durable log that many clients append to.

`connect` opens the log of a cluster, `local` one in a folder, for one process. `corfu.sync` has
the same without an event loop.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from corfu import sync
    from corfu.client.connecting import connect
    from corfu.client.settings import ClientSettings
    from corfu.compression import Compression
    from corfu.embedded.opening import local
    from corfu.errors import (
        AccessError,
        AppendError,
        AppendUnknownError,
        ConflictError,
        CorfuError,
        CorruptionError,
        JunkError,
        LimitError,
        LogStateError,
        LostError,
        MissingCodecError,
        NotAppendedError,
        OldReplicaError,
        TrimmedError,
        UnavailableError,
        UnknownStreamError,
        UnwrittenError,
        UsageError,
    )
    from corfu.labels import NewRecord
    from corfu.log import EARLIEST, LATEST, Edge, Log, LogStats, Place
    from corfu.member import Member
    from corfu.read_batch import Batch
    from corfu.streams import Stream, StreamRecord
    from corfu.types import Position, Record, State

__all__ = [
    "EARLIEST",
    "LATEST",
    "AccessError",
    "AppendError",
    "AppendUnknownError",
    "Batch",
    "ClientSettings",
    "Compression",
    "ConflictError",
    "CorfuError",
    "CorruptionError",
    "Edge",
    "JunkError",
    "LimitError",
    "Log",
    "LogStateError",
    "LogStats",
    "LostError",
    "Member",
    "MissingCodecError",
    "NewRecord",
    "NotAppendedError",
    "OldReplicaError",
    "Place",
    "Position",
    "Record",
    "State",
    "Stream",
    "StreamRecord",
    "TrimmedError",
    "UnavailableError",
    "UnknownStreamError",
    "UnwrittenError",
    "UsageError",
    "connect",
    "local",
    "sync",
]

_HOMES = {
    "sync": "corfu",
    "Batch": "corfu.read_batch",
    "connect": "corfu.client.connecting",
    "ClientSettings": "corfu.client.settings",
    "Compression": "corfu.compression",
    "local": "corfu.embedded.opening",
    "AccessError": "corfu.errors",
    "AppendError": "corfu.errors",
    "AppendUnknownError": "corfu.errors",
    "ConflictError": "corfu.errors",
    "CorfuError": "corfu.errors",
    "CorruptionError": "corfu.errors",
    "JunkError": "corfu.errors",
    "LimitError": "corfu.errors",
    "LogStateError": "corfu.errors",
    "LostError": "corfu.errors",
    "MissingCodecError": "corfu.errors",
    "NotAppendedError": "corfu.errors",
    "OldReplicaError": "corfu.errors",
    "TrimmedError": "corfu.errors",
    "UnavailableError": "corfu.errors",
    "UnknownStreamError": "corfu.errors",
    "UnwrittenError": "corfu.errors",
    "UsageError": "corfu.errors",
    "EARLIEST": "corfu.log",
    "LATEST": "corfu.log",
    "Edge": "corfu.log",
    "Log": "corfu.log",
    "LogStats": "corfu.log",
    "Place": "corfu.log",
    "NewRecord": "corfu.labels",
    "Stream": "corfu.streams",
    "StreamRecord": "corfu.streams",
    "Member": "corfu.member",
    "Position": "corfu.types",
    "Record": "corfu.types",
    "State": "corfu.types",
}
"""Where each public name is, imported when it is first used.

Servers and commands import this package, too, and most need no client.
"""

if not TYPE_CHECKING:  # a type checker would take any name for one that is there

    def __getattr__(name):
        """Import a public name; see PEP 562."""
        home = _HOMES.get(name)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if home == __name__:
            return importlib.import_module(f"{home}.{name}")
        found = globals()[name] = getattr(importlib.import_module(home), name)
        return found


def __dir__() -> list[str]:
    """Return the public names, imported or not."""
    return sorted({*globals(), *__all__})

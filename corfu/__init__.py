"""A shared log: one totally ordered, write-once, durable log that many clients append to.

`connect` opens the log of a cluster. `local` opens an embedded log, which lives in a folder and is
used by one process. `corfu.sync` offers the same API for programs without an event loop.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING

if sys.platform == "win32":
    raise ImportError(
        "corfu-log runs on Linux and macOS, not on Windows: install it in WSL 2 "
        "(https://learn.microsoft.com/windows/wsl/install) or use its container image. Windows "
        "programs can reach a cluster with any Kafka client, through the gateway"
    )

__version__: str
"""The version of the installed package. It is looked up when it is first used."""

if TYPE_CHECKING:
    from corfu import sync
    from corfu.backlog.statistics import QueueStats
    from corfu.client.connecting import connect
    from corfu.client.settings import ClientSettings
    from corfu.config import LinkSettings
    from corfu.embedded.opening import local
    from corfu.errors import (
        AccessError,
        AppendError,
        AppendUnknownError,
        ArchiveFileError,
        ChangedError,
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
        StuckWorkerError,
        TableDroppedError,
        TooLargeError,
        TrimHeldError,
        TrimmedError,
        UnavailableError,
        UnknownStreamError,
        UnwrittenError,
        UsageError,
    )
    from corfu.formats.compression import Compression
    from corfu.formats.labels import NewRecord
    from corfu.keys import AccessKey
    from corfu.log import EARLIEST, LATEST, Edge, Log, LogStats, Place
    from corfu.member import Member
    from corfu.queues.jobs import Job
    from corfu.queues.work_queue import WorkQueue
    from corfu.read_batch import Batch
    from corfu.streams import Stream, StreamRecord
    from corfu.transactional.tables import Change, Table
    from corfu.transactional.transactions import Transaction
    from corfu.types import Position, Record, State

__all__ = [
    "EARLIEST",
    "LATEST",
    "AccessError",
    "AccessKey",
    "AppendError",
    "AppendUnknownError",
    "ArchiveFileError",
    "Batch",
    "Change",
    "ChangedError",
    "ClientSettings",
    "Compression",
    "ConflictError",
    "CorfuError",
    "CorruptionError",
    "Edge",
    "Job",
    "JunkError",
    "LimitError",
    "LinkSettings",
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
    "QueueStats",
    "Record",
    "State",
    "Stream",
    "StreamRecord",
    "StuckWorkerError",
    "Table",
    "TableDroppedError",
    "TooLargeError",
    "Transaction",
    "TrimHeldError",
    "TrimmedError",
    "UnavailableError",
    "UnknownStreamError",
    "UnwrittenError",
    "UsageError",
    "WorkQueue",
    "connect",
    "local",
    "sync",
]

_HOMES = {
    "sync": "corfu",
    "Batch": "corfu.read_batch",
    "connect": "corfu.client.connecting",
    "ClientSettings": "corfu.client.settings",
    "LinkSettings": "corfu.config",
    "AccessKey": "corfu.keys",
    "Compression": "corfu.formats.compression",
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
    "ArchiveFileError": "corfu.errors",
    "OldReplicaError": "corfu.errors",
    "TrimHeldError": "corfu.errors",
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
    "NewRecord": "corfu.formats.labels",
    "Stream": "corfu.streams",
    "StreamRecord": "corfu.streams",
    "ChangedError": "corfu.errors",
    "StuckWorkerError": "corfu.errors",
    "TableDroppedError": "corfu.errors",
    "TooLargeError": "corfu.errors",
    "Change": "corfu.transactional.tables",
    "Table": "corfu.transactional.tables",
    "Transaction": "corfu.transactional.transactions",
    "Member": "corfu.member",
    "Job": "corfu.queues.jobs",
    "QueueStats": "corfu.backlog.statistics",
    "WorkQueue": "corfu.queues.work_queue",
    "Position": "corfu.types",
    "Record": "corfu.types",
    "State": "corfu.types",
}
"""The module that provides each public name. It is imported when the name is first used.

Servers and commands also import this package, and most of them do not need the client.
"""

if not TYPE_CHECKING:  # a type checker would accept any attribute name if it saw __getattr__

    def __getattr__(name):
        """Import a public name; see PEP 562."""
        if name == "__version__":
            return importlib.import_module("corfu.version").installed_version()
        home = _HOMES.get(name)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if home == __name__:
            return importlib.import_module(f"{home}.{name}")
        found = globals()[name] = getattr(importlib.import_module(home), name)
        return found


def __dir__() -> list[str]:
    """Return the public names, including those that have not been imported yet."""
    return sorted({*globals(), *__all__, "__version__"})

"""The blocking API, for programs without an event loop.

    with corfu.sync.connect("127.0.0.1:9700") as log:
        position = log.append(b"hello")
        for record in log.scan():
            ...

Each log runs an event loop in one background thread, and may be called from any thread. Ctrl-C
during a call has the same effect as cancelling the async call. After gevent's monkey patching, a
call blocks only its own greenlet.

A program may exit without closing its logs. They are then closed at exit, which waits for submitted
records until their own timeouts. A failure that the program has not retrieved is logged, and makes
the exit status 1.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING

import corfu.client.connecting
from corfu.api.opening import Dictionary, Tracing
from corfu.client.settings import ClientSettings
from corfu.cluster.address_map import GivenAddressMap
from corfu.cluster.addresses import GivenAddresses
from corfu.config import LinkSettings
from corfu.formats.compression import CodecName, Compression
from corfu.keys import AccessKey
from corfu.runtime.key_files import KeyFile
from corfu.sync.arrow import ArrowScan
from corfu.sync.futures import SubmittedFuture as SubmittedFuture
from corfu.sync.log import SyncLog, SyncStream

if TYPE_CHECKING:
    from corfu.sync.member import SyncMember
    from corfu.sync.tables import SyncTable, SyncTransaction
    from corfu.sync.work_queue import SyncWorkQueue


def connect(
    cluster: GivenAddresses | None = None,
    *,
    key: KeyFile | AccessKey | None = None,
    ordered: bool = False,
    timeout: float | None = None,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    cache_bytes: int | None = None,
    settings: ClientSettings | None = None,
    link: LinkSettings | None = None,
    tracing: Tracing = False,
    address_map: GivenAddressMap | None = None,
) -> SyncLog:
    """Open the log of a running cluster. See `corfu.connect`."""
    opening = corfu.client.connecting.connect(
        cluster,
        key=key,
        ordered=ordered,
        timeout=timeout,
        compression=compression,
        dictionary=dictionary,
        cache_bytes=cache_bytes,
        settings=settings,
        link=link,
        address_map=address_map,
        tracing=tracing,
    )
    return SyncLog(lambda: opening, traced=tracing is not False)


def local(
    path: str | os.PathLike[str],
    *,
    file_bytes: int = 32 << 20,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    tracing: Tracing = False,
    row_cache_bytes: int | None = None,
) -> SyncLog:
    """Open the embedded log in a folder. See `corfu.local`."""
    opening = corfu.local(
        path,
        file_bytes=file_bytes,
        row_cache_bytes=row_cache_bytes,
        compression=compression,
        dictionary=dictionary,
        tracing=tracing,
    )
    return SyncLog(lambda: opening, traced=tracing is not False)


__all__ = [
    "ArrowScan",
    "SyncLog",
    "SyncMember",
    "SyncStream",
    "SyncTable",
    "SyncTransaction",
    "SyncWorkQueue",
    "connect",
    "local",
]

_HOMES = {
    "SyncMember": "corfu.sync.member",
    "SyncTable": "corfu.sync.tables",
    "SyncTransaction": "corfu.sync.tables",
    "SyncWorkQueue": "corfu.sync.work_queue",
}
"""The modules of the public names that are imported when they are first used."""

if not TYPE_CHECKING:  # a type checker would accept any attribute name if it saw __getattr__

    def __getattr__(name):
        """Import a public name; see PEP 562."""
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(import_module(_HOMES[name]), name)
        return found


def __dir__() -> list[str]:
    """Return the public names, including those that have not been imported yet."""
    return sorted({*globals(), *__all__})

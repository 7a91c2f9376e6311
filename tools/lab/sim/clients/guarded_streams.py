"""Creates guarded streams, which stored data may hold and clients of release 0.6 may create."""

from __future__ import annotations

from corfu.log import Log
from corfu.messages import GuardedKind
from corfu.streams import Stream
from corfu.transactional.guarded import open_guarded


async def guarded_stream(log: Log, name: str) -> Stream:
    """Return the handle of a stream. A missing one is created as a guarded stream."""
    backend, deadline = log.internals.backend, log.internals.deadline(None)
    if name not in backend.guarded and not backend.is_appendable(name):
        await backend.look_up(name, deadline)
    if name in backend.guarded or name not in backend.known_ids:
        await open_guarded(backend, name, GuardedKind.STREAM, deadline)
    return log.stream(name)

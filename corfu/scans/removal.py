"""Ends a follow when one of its streams is removed, because the name may then get another id."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import TypeVar

from corfu.api.backend import Backend
from corfu.errors import UsageError
from corfu.types import StreamId

T = TypeVar("T")


async def until_removed(
    backend: Backend, streams: Mapping[StreamId, str], batches: AsyncGenerator[T, None]
) -> AsyncGenerator[T, None]:
    """Yield the batches. Raise UsageError once the client learns that a stream was removed."""
    removed: list[str] = []
    wait: asyncio.Timeout | None = None

    def on_removed(stream: StreamId) -> None:
        if stream in streams and not removed:
            removed.append(streams[stream])
            if wait is not None:
                wait.reschedule(0)

    backend.on_removed.append(on_removed)
    try:
        async with aclosing(batches):
            while not removed:
                try:
                    async with asyncio.timeout(None) as wait:
                        batch = await anext(batches, None)
                except TimeoutError:
                    if not removed:
                        raise
                    break
                finally:
                    wait = None
                if batch is None:
                    return
                yield batch
    finally:
        backend.on_removed.remove(on_removed)
    raise UsageError(
        f"the stream {removed[0]!r} was deleted and removed: follow it again once it exists"
    )

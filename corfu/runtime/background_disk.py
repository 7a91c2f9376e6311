"""Awaitable forms of the `DiskWorker` calls that background tasks use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from corfu.ports import DiskOperation, DiskWorker

T = TypeVar("T")


def _resolver(future: asyncio.Future[T]) -> Callable[[T], None]:
    return lambda result: None if future.done() else future.set_result(result)


async def try_execute(worker: DiskWorker, *operations: DiskOperation) -> OSError | None:
    """Run operations in the background. Return the error that has ended them, or None."""
    done: asyncio.Future[OSError | None] = asyncio.get_running_loop().create_future()
    worker.background(operations, _resolver(done))
    return await done


async def execute(worker: DiskWorker, *operations: DiskOperation) -> None:
    """Run operations in the background. Raises OSError."""
    if (error := await try_execute(worker, *operations)) is not None:
        raise error


async def fetch(
    worker: DiskWorker, name: str, position: int, length: int, *, fresh: bool = False
) -> bytes:
    """Read a range of a file. A failed read returns no bytes, which fail their digest."""
    done: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
    worker.fetch(name, position, length, _resolver(done), fresh=fresh)
    return await done or b""

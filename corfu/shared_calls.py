"""`SharedCalls`: lets concurrent equal calls share one result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, TypeVar

from corfu.errors import UnavailableError
from corfu.runtime.event_loop import wait_until_done

_T = TypeVar("_T")


class SharedCalls:
    """The calls in progress, by name. Their results must not depend on when they began."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._calls: dict[Hashable, asyncio.Future[Any]] = {}

    async def call(
        self, name: Hashable, read: Callable[[float], Awaitable[_T]], deadline: float
    ) -> _T:
        """Call `read` with a deadline, or wait for the result of a call with the same name."""
        result: _T | None = None
        if (other := self._calls.get(name)) is not None:
            if not await wait_until_done(other, max(0.0, deadline - self._now())):
                raise UnavailableError("no answer in time: an equal request is still in flight")
            result = other.result()
            # After an error, such as the other call's timeout, this call reads for itself.
            return await read(deadline) if result is None else result
        self._calls[name] = asyncio.get_running_loop().create_future()
        try:
            return (result := await read(deadline))
        finally:
            self._calls.pop(name).set_result(result)

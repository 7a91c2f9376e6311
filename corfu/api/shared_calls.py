"""`SharedCalls`: lets concurrent equal calls share one result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, TypeVar

from corfu.errors import UnavailableError

_T = TypeVar("_T")


class _Call:
    """A call in progress. Unlike a future, its event drops its oldest waiter in constant time."""

    def __init__(self) -> None:
        self.ended = asyncio.Event()
        self.result: Any = None


class SharedCalls:
    """The calls in progress, by name. Their results must not depend on when they began."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._calls: dict[Hashable, _Call] = {}

    async def call(
        self, name: Hashable, read: Callable[[float], Awaitable[_T]], deadline: float
    ) -> _T:
        """Call `read` with a deadline, or wait for the result of a call with the same name."""
        if (other := self._calls.get(name)) is not None:
            try:
                async with asyncio.timeout(deadline - self._now()):
                    await other.ended.wait()
            except TimeoutError:
                raise UnavailableError("no answer in time: an equal request is in flight") from None
            shared: _T | None = other.result
            # After an error, such as the other call's timeout, this call reads for itself.
            return await read(deadline) if shared is None else shared
        own = self._calls[name] = _Call()
        try:
            result = own.result = await read(deadline)
            return result
        finally:
            del self._calls[name]
            own.ended.set()

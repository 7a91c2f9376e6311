"""`GuardedStream`: the handle that conditions needed before they worked on every stream."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from corfu.streams import Stream


class GuardedStream(Stream):
    """A `Stream` that is created as a guarded stream. See `Log.stream`.

    Its `create`, `append` and `append_many` store a missing stream as *guarded*, which accepts
    conditions even if the cluster or another client supports none on plain streams. Those appends
    are atomic and not batched, and only those that follow one another are ordered.
    """

    _is_guarded = True

    def __repr__(self) -> str:
        return f"<GuardedStream {self._name!r}>"

    async def create(self, *, timeout: float | None = None) -> None:
        """See `Stream.create`."""
        from corfu.transactional.stream_conditions import open_stream

        backend, deadline = self._log.backend, self._log.deadline(timeout)
        if (await open_stream(backend, self._name, deadline, guarded=True)).is_plain:
            await backend.create_stream(self._name, deadline)


__all__ = ["GuardedStream"]

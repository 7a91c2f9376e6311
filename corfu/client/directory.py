"""A client's side of the sequencer's directory: the ids of streams, and the retention."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from corfu.errors import (
    LimitError,
    OldReplicaError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.layout import Replica
from corfu.messages import (
    NAMES_PER_MESSAGE_MAX,
    STREAMS_MAX,
    DirectoryIs,
    FindStreams,
    GetDirectory,
    GetRetention,
    GetStatus,
    ListStreams,
    Message,
    Rejected,
    Rejection,
    Retention,
    RetentionIs,
    SetRetention,
    StreamsAre,
    name_problem,
)
from corfu.ports import Network, UnansweredError
from corfu.types import StreamId

if TYPE_CHECKING:
    from corfu.client.cluster import Cluster

_PATIENCE_S = 0.5
"""After so long without an answer the replicas are asked whether they know the directory."""

_MEASURE_S = 5.0
"""How long a leader may take to ask the units for sizes, before another replica is tried."""

_SURVEY_S, _SURVEY_TRIES = 0.3, 3


def checked_name(name: object, what: str = "stream") -> str:
    """Return the name of a stream, or of a group; raises UsageError if it can be none."""
    if not isinstance(name, str):
        raise UsageError(f"the name of a {what} is a str, not {type(name).__name__}")
    if problem := name_problem(name, what):
        raise UsageError(problem)
    return name


def nearest(name: str, names: Iterable[str]) -> str | None:
    """Return the name that was most likely meant; None if none is like it."""
    from difflib import get_close_matches

    by_lower = {each.lower(): each for each in names}
    found = get_close_matches(name.lower(), by_lower, n=1, cutoff=0.5)
    return by_lower[found[0]] if found else None


class Versions:
    """Which replicas know the directory, as far as `survey` has found out."""

    def __init__(self) -> None:
        self.old: list[Replica] = []
        self.silent: list[Replica] = []
        self.is_open = False

    async def survey(self, network: Network, replicas: Iterable[Replica]) -> None:
        """Ask them. Old is who again and again answers an old question, and not the new one."""

        async def ask(replica: Replica, kind: type[GetDirectory | GetStatus]) -> Message | None:
            try:
                return await network.ask(replica.address, kind(network.new_request()), _SURVEY_S)
            except UnansweredError:
                return None

        async def one(replica: Replica) -> None:
            for _ in range(_SURVEY_TRIES):
                new, old = await asyncio.gather(ask(replica, GetDirectory), ask(replica, GetStatus))
                if isinstance(new, DirectoryIs):
                    self.is_open |= new.is_open
                    return
                if old is None:
                    self.silent.append(replica)
                    return
            self.old.append(replica)

        await asyncio.gather(*map(one, replicas))


def replica_names(replicas: Iterable[Replica]) -> tuple[str, ...]:
    """Return replicas as errors name them."""
    return tuple(sorted(f"replica {each.id} at {each.address}" for each in replicas))


class DirectoryClient:
    """Asks the leader, and remembers: a stream keeps its name and its id for ever."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.known: dict[str, StreamId] = {}
        self.names: dict[StreamId, str] = {}
        self._listed = 0
        """How many of the oldest streams are known."""
        self._turn = asyncio.Lock()
        self._refusal: OldReplicaError | None = None

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of streams; with `create`, those are made that do not exist.

        Raises:
            UnknownStreamError: One does not exist, and is not to be made.
            LimitError: There is no room for more streams.
            UsageError: No stream can have such a name.
            UnavailableError: See `ask`.
        """
        if self._lacking(names):
            await self._find_in_turn(names, deadline, create=create)
        if lacking := self._lacking(names):
            if create:
                raise LimitError("streams", STREAMS_MAX)
            others = (await self.streams(deadline)).keys() - lacking
            raise UnknownStreamError(lacking[0], nearest(lacking[0], sorted(others)))
        return tuple(self.known[name] for name in names)

    async def streams(self, deadline: float) -> dict[str, StreamId]:
        """Return all streams that were made before this call; raises what `ask` raises."""
        while True:
            message = ListStreams(self._cluster.endpoint.new_request(), self._listed)
            reply = await self._learn(message, deadline, "list the streams")
            self._listed = max(self._listed, message.skip + len(reply.streams))
            if self._listed >= reply.total:
                return dict(self.known)

    async def retention(
        self, deadline: float, trial: Retention | None = None, *, measure: bool = False
    ) -> RetentionIs:
        """Return what `GetRetention` asks for; raises what `ask` raises."""
        message = GetRetention(self._cluster.endpoint.new_request(), trial, measure)
        doing = "measure the log" if measure else "get the retention"
        reply = await self.ask(message, deadline, doing, _MEASURE_S if measure else None)
        if not isinstance(reply, RetentionIs):
            raise UnavailableError(f"{doing}: the leader answered {type(reply).__name__}")
        return reply

    async def set_retention(self, time_s: int, size_bytes: int, deadline: float) -> None:
        """Set both bounds, 0 for none; raises what `ask` raises."""
        present = (await self.retention(deadline)).retention
        if not (present.revision or time_s or size_bytes):
            # To turn off what was never on must not shut out old versions.
            return
        wanted = Retention(present.revision + 1, time_s, size_bytes)
        message = SetRetention(self._cluster.endpoint.new_request(), wanted)
        try:
            await self.ask(message, deadline, "set the retention")
        except OldReplicaError:
            raise
        except UnavailableError as error:
            raise UnavailableError(str(error), "unknown") from error

    async def ask(
        self, message: Message, deadline: float, doing: str, budget_s: float | None = None
    ) -> Message:
        """Return the leader's answer to a request that needs the directory.

        Raises:
            OldReplicaError: A replica is too old for it.
            UnavailableError: No answer in time. The request may have been carried out.
            UsageError: The leader refuses it.
        """
        if self.known:
            return await self._ask(message, deadline, doing, budget_s)
        versions, loop = Versions(), asyncio.get_running_loop()
        asking = loop.create_task(self._ask(message, deadline, doing, budget_s))
        doubting = loop.create_task(self._raise_if_old(versions))
        try:
            await asyncio.wait((asking, doubting), return_when=asyncio.FIRST_COMPLETED)
            if not asking.done():
                doubting.result()
            return await asking
        except UnavailableError as error:
            most_answer = 2 * len(versions.silent) < len(self._cluster.layout.replicas)
            if versions.is_open or versions.old or not versions.silent or not most_answer:
                raise
            raise UnavailableError(
                f"{doing}: no answer from {' and '.join(replica_names(versions.silent))}. The "
                "first use of streams or retention needs every replica: start or replace it"
            ) from error
        finally:
            asking.cancel()
            doubting.cancel()

    async def _ask(
        self, message: Message, deadline: float, doing: str, budget_s: float | None
    ) -> Message:
        cluster = self._cluster
        backoff = cluster.backoff()
        while True:
            reply = await cluster.ask_leader(message, deadline, doing, budget_s)
            if not isinstance(reply, Rejected):
                return reply
            if reply.reason is not Rejection.BUSY:
                raise UsageError(reply.detail)
            left_s = max(0.0, deadline - cluster.endpoint.now())
            await cluster.endpoint.sleep(min(backoff.next_s(), left_s))
            if cluster.endpoint.now() >= deadline:
                raise UnavailableError(f"{doing}: the leader is not ready: {reply.detail}")

    async def _raise_if_old(self, versions: Versions) -> None:
        """Find out, after a while, why no answer comes: an old leader cannot say it."""
        cluster = self._cluster
        await cluster.endpoint.sleep(_PATIENCE_S)
        await versions.survey(cluster.endpoint, cluster.layout.replicas)
        if versions.old and not versions.is_open:
            self._refusal = OldReplicaError(replica_names(versions.old))
            raise self._refusal

    def _lacking(self, names: Sequence[str]) -> list[str]:
        return [checked_name(name) for name in dict.fromkeys(names) if name not in self.known]

    async def _find_in_turn(self, names: Sequence[str], deadline: float, *, create: bool) -> None:
        """Ask for ids, one caller at a time: a thousand first appends to a stream ask once."""
        endpoint, refusal = self._cluster.endpoint, self._refusal
        doing = f"{'create' if create else 'find'} stream {self._lacking(names)[0]!r}"
        try:
            async with asyncio.timeout(deadline - endpoint.now()):
                await self._turn.acquire()
        except TimeoutError:
            raise UnavailableError(f"{doing}: no leader answered in time") from None
        try:
            if self._refusal is not None and self._refusal is not refusal:
                raise OldReplicaError(self._refusal.replicas)
            lacking = self._lacking(names)
            for at in range(0, len(lacking), NAMES_PER_MESSAGE_MAX):
                part = tuple(lacking[at : at + NAMES_PER_MESSAGE_MAX])
                await self._learn(
                    FindStreams(endpoint.new_request(), part, create), deadline, doing
                )
        finally:
            self._turn.release()

    async def _learn(self, message: Message, deadline: float, doing: str) -> StreamsAre:
        reply = await self.ask(message, deadline, doing)
        if not isinstance(reply, StreamsAre):
            raise UnavailableError(f"{doing}: the leader answered {type(reply).__name__}")
        for stream in reply.streams:
            self.known[stream.name], self.names[stream.id] = stream.id, stream.name
        return reply

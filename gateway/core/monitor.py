"""Gateways, topics and groups as operators see them: for `corfu top`, the console and its metrics.

It follows the ledger as a gateway does, with a reader's key and without the extra `kafka`. So no
gateway is asked, and lag is still told when all of them are down.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Container
from dataclasses import dataclass
from typing import Any

from msgspec import Struct, to_builtins

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.gateway.state.groups import (
    Member,
)
from corfu.gateway.state.model import Ledger, slot_of_name
from corfu.gateway.state.topics import Topic
from corfu.types import Address

from .membership import seated
from .replay import Follower, first_of

UNWATCHED_S = 150.0
"""Following costs the units something; it ends when nobody has looked for so long."""

_ASK_S = 5.0
_LISTED_MAX = 200
_DETAILS_MAX = 4096
"""Most partitions in `Sight.as_json`, of topics and of groups each: a page gets it every second."""


class Overview(Struct, frozen=True):
    """A group, as operators are shown it."""

    name: str
    kind: str
    protocol_type: str
    state: str
    members: tuple[Member, ...]
    lag: dict[tuple[str, int], int]
    """By topic and partition, where there is a commit: the offsets from there to the end."""


def overview(ledger: Ledger) -> list[Overview]:
    """Return all groups, by name."""
    found = []
    for name, group in sorted(ledger.groups.named.items()):
        lag = {}
        for generation, commits in group.commits.items():
            topic = ledger.topics[generation]
            for number, partition in enumerate(topic.partitions):
                if number in commits and commits[number].offset >= 0:
                    lag[topic.name, number] = max(partition.end - commits[number].offset, 0)
        roster = group.roster
        members = tuple(roster.members.values())
        found.append(Overview(name, roster.kind, roster.protocol_type, roster.state, members, lag))
    return found


@dataclass(frozen=True, slots=True)
class SeenGateway:
    """A gateway that lives, or is dead and has not been replaced; and how much it leads."""

    id: int
    address: str
    up: bool
    partitions: int
    groups: int


@dataclass(frozen=True, slots=True)
class SeenTopic:
    """A topic. By partition: the next offset, and the living gateway that leads it."""

    name: str
    generation: int
    compacted: bool
    ends: tuple[int, ...]
    leaders: tuple[int | None, ...]
    records_s: float | None


@dataclass(frozen=True, slots=True)
class Sight:
    """All at one moment; or nothing, and the `problem`."""

    at: float = 0.0
    era: int = 0
    gateways: tuple[SeenGateway, ...] = ()
    topics: tuple[SeenTopic, ...] = ()
    groups: tuple[Overview, ...] = ()
    problem: str = ""

    @property
    def leaderless(self) -> int:
        """How many partitions no living gateway leads."""
        return sum(each.leaders.count(None) for each in self.topics)

    def busiest(self, most: int) -> list[SeenTopic]:
        """Return the topics that grow fastest, by name."""
        first = sorted(self.topics, key=lambda each: (-(each.records_s or 0), -sum(each.ends)))
        return sorted(first[:most], key=lambda each: each.name)

    def furthest_behind(self, most: int) -> list[Overview]:
        """Return the groups with the most lag, by name."""
        first = sorted(self.groups, key=lambda each: (-sum(each.lag.values()), -len(each.members)))
        return sorted(first[:most], key=lambda each: each.name)

    def as_json(self) -> dict[str, Any]:
        """Return plain values: of very many topics, groups and partitions, only some."""
        topics, groups = self.busiest(_LISTED_MAX), self.furthest_behind(_LISTED_MAX)
        return {
            "problem": self.problem or None,
            "gateways": to_builtins(list(self.gateways)),
            "leaderless": self.leaderless,
            "topic_count": len(self.topics),
            "topics": [_topic_json(each, _DETAILS_MAX // len(topics)) for each in topics],
            "group_count": len(self.groups),
            "groups": [_group_json(each, _DETAILS_MAX // len(groups)) for each in groups],
        }


def _topic_json(topic: SeenTopic, most: int) -> dict[str, Any]:
    return {
        "name": topic.name,
        "compacted": topic.compacted,
        "offsets": sum(topic.ends),
        "records_s": topic.records_s,
        "partition_count": len(topic.ends),
        "partitions": [
            {"partition": number, "end": end, "leader": topic.leaders[number]}
            for number, end in enumerate(topic.ends[:most])
        ],
    }


def _group_json(group: Overview, most: int) -> dict[str, Any]:
    worst = sorted(group.lag.items(), key=lambda each: -each[1])[:most]
    return {
        "name": group.name,
        "protocol": group.kind,
        "state": group.state,
        "member_count": len(group.members),
        "topics": sorted({topic for topic, _ in group.lag}),
        "lag": sum(group.lag.values()) if group.lag else None,
        "partition_count": len(group.lag),
        "partitions": [
            {"topic": topic, "partition": number, "lag": lag}
            for (topic, number), lag in sorted(worst)
        ],
    }


def sight_of(ledger: Ledger, members: Container[int], at: float, before: Sight) -> Sight:
    """Return what a ledger holds; `members` are the gateways that live."""
    up = {node.id for node in ledger.nodes.values() if node.member in members}
    leaders = [id_ if id_ in up else None for id_ in ledger.leaders]
    # Between eras offsets jump.
    comparable = before.topics if before.era == ledger.era and before.at < at else ()
    had = {each.generation: sum(each.ends) for each in comparable}

    def seen(topic: Topic) -> SeenTopic:
        ends, old = tuple(each.end for each in topic.partitions), had.get(topic.generation)
        return SeenTopic(
            topic.name,
            topic.generation,
            "compact" in topic.configs.get("cleanup.policy", ""),
            ends,
            tuple(leaders[topic.slot(number)] for number in range(len(ends))),
            None if old is None else (sum(ends) - old) / (at - before.at),
        )

    topics, groups = tuple(map(seen, ledger.topics.values())), tuple(overview(ledger))
    led = Counter(id_ for each in topics for id_ in each.leaders)
    coordinated = Counter(leaders[slot_of_name(each.name)] for each in groups)
    gateways = tuple(
        SeenGateway(id_, str(Address(node.host, node.port)), id_ in up, led[id_], coordinated[id_])
        for id_, node in sorted(ledger.nodes.items())
        if id_ in up or id_ in ledger.leaders
    )
    return Sight(at, ledger.era, gateways, topics, groups)


class Lookout:
    """Follows the ledger for as long as somebody looks."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._follower = Follower(log)
        self._following: asyncio.Task[None] | None = None
        self._looked_at = 0.0
        self._last = Sight()

    async def look(self, patience_s: float) -> Sight:
        """Return how things are now, or why that cannot be told. One call at a time."""
        self._looked_at = self._log.endpoint.now()
        try:
            self._reap()
            if self._following is None:
                self._follower, self._last = Follower(self._log), Sight()
                self._following = asyncio.create_task(self._follow())
            async with asyncio.timeout(patience_s):
                await first_of(self._see(), asyncio.wait([self._following]))
            self._reap()
        except TimeoutError:
            return Sight(problem=self._hindrance())
        except CorfuError as error:
            return Sight(problem=str(error))
        return self._last

    async def close(self) -> None:
        """Stop following."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)

    def _reap(self) -> None:
        """Raise what has ended the following; the next look begins anew."""
        if self._following is not None and self._following.done():
            ended, self._following = self._following, None
            ended.result()

    async def _see(self) -> None:
        now = self._log.endpoint.now
        members = {each.member for each in await seated(self._log, now() + _ASK_S)}
        await self._follower.catch_up()
        self._last = sight_of(self._follower.ledger, members, now(), self._last)

    def _hindrance(self) -> str:
        if self._follower.is_counting:
            return f"the log is still being read, at offset {self._follower.ledger.at:,}"
        return "waiting for the gateways' checkpoint; after a trim, a running gateway writes one"

    async def _follow(self) -> None:
        await first_of(self._follower.run(), self._until_unwatched())

    async def _until_unwatched(self) -> None:
        endpoint = self._log.endpoint
        while (left_s := self._looked_at + UNWATCHED_S - endpoint.now()) > 0:
            await endpoint.sleep(left_s + 1)

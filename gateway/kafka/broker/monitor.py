"""Read-only monitoring of gateways, topics and groups, for `corfu top` and the console.

The monitor replays the log as a gateway does, but needs only a reader key and not the `kafka`
extra. It contacts no gateway, so it still reports consumer lag when all gateways are down.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct, to_builtins
from msgspec.structs import asdict

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.core.usage import KeyUsage
from corfu.gateway.kafka.state.groups import KafkaMember
from corfu.gateway.kafka.state.model import GatewayState, slot_of_name
from corfu.gateway.kafka.state.topics import Topic
from corfu.runtime.event_loop import cancel_and_wait
from corfu.types import Address

from .replay import StateReplayer

IDLE_TIMEOUT_S = 150.0
"""Replay puts load on the storage units, so it stops after this long without a poll."""

_REQUEST_TIMEOUT_S = 5.0
_LISTED_MAX = 200
_DETAILS_MAX = 4096
"""Limit on topic partitions, and on group partitions, in the JSON that pages fetch every second."""


class KafkaGroupStatus(Struct, frozen=True):
    """A Kafka group's state, members and lag, as shown to operators."""

    name: str
    kind: str
    protocol_type: str
    state: str
    members: tuple[KafkaMember, ...]
    lag: dict[tuple[str, int], int]
    """Unskipped offsets from the committed one to the end, by topic name and partition."""
    offsets: dict[tuple[str, int], tuple[int, int]]
    """The committed offset and the end offset of the same partitions."""
    topic_names: dict[bytes, str]
    """The names of the topic ids in the members' consumer protocol assignments."""


def group_statuses(state: GatewayState) -> list[KafkaGroupStatus]:
    """Return the status of every group, sorted by name."""
    found = []
    for name, group in sorted(state.groups.named.items()):
        offsets, lag = {}, {}
        for generation, commits in group.commits.items():
            topic = state.topics[generation]
            for number, partition in enumerate(topic.partitions):
                if number in commits and commits[number].offset >= 0:
                    offsets[topic.name, number] = commits[number].offset, partition.end
                    lag[topic.name, number] = topic.offsets_from(number, commits[number].offset)
        roster = group.roster
        members = tuple(roster.members.values())
        assigned = map(state.topic_by_id, {id_ for each in members for id_ in each.given})
        names = {each.id: each.name for each in assigned if each is not None}
        found.append(
            KafkaGroupStatus(
                name, roster.kind, roster.protocol_type, roster.state, members, lag, offsets, names
            )
        )
    return found


@dataclass(frozen=True, slots=True)
class GatewayStatus:
    """A gateway that is alive, or dead but not yet replaced, and how much it leads."""

    id: int
    address: str
    up: bool
    partitions: int
    groups: int
    listeners: dict[str, str] = field(default_factory=dict)
    """The advertised addresses by listener title. It is empty if the node registered none."""


@dataclass(frozen=True, slots=True)
class TopicStatus:
    """A topic's status. `ends` and `leaders` give each partition's next offset and live leader.

    `offsets` counts those of all partitions, except the ones that a restore or promotion skipped.
    """

    name: str
    generation: int
    compacted: bool
    ends: tuple[int, ...]
    leaders: tuple[int | None, ...]
    records_s: float | None
    offsets: int


@dataclass(frozen=True, slots=True)
class GatewaySnapshot:
    """The gateways, topics and groups at one moment. Empty if `problem` is set."""

    at: float = 0.0
    era: int = 0
    gateways: tuple[GatewayStatus, ...] = ()
    topics: tuple[TopicStatus, ...] = ()
    groups: tuple[KafkaGroupStatus, ...] = ()
    problem: str = ""
    usage: dict[str, KeyUsage] = field(default_factory=dict)
    """The counters of tenants and of keys with quotas, by key label."""

    @property
    def leaderless(self) -> int:
        """The number of partitions without a live leader."""
        return sum(each.leaders.count(None) for each in self.topics)

    def busiest(self, limit: int) -> list[TopicStatus]:
        """Return up to `limit` of the fastest-growing topics, sorted by name."""
        first = sorted(self.topics, key=lambda each: (-(each.records_s or 0), -each.offsets))
        return sorted(first[:limit], key=lambda each: each.name)

    def furthest_behind(self, limit: int) -> list[KafkaGroupStatus]:
        """Return up to `limit` of the groups with the most lag, sorted by name."""
        first = sorted(self.groups, key=lambda each: (-sum(each.lag.values()), -len(each.members)))
        return sorted(first[:limit], key=lambda each: each.name)

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable summary. Long lists are truncated."""
        topics, groups = self.busiest(_LISTED_MAX), self.furthest_behind(_LISTED_MAX)
        return {
            "problem": self.problem or None,
            "gateways": to_builtins(list(self.gateways)),
            "leaderless": self.leaderless,
            "topic_count": len(self.topics),
            "topics": [_topic_json(each, _DETAILS_MAX // len(topics)) for each in topics],
            "group_count": len(self.groups),
            "groups": [_group_json(each, _DETAILS_MAX // len(groups)) for each in groups],
            "keys": [
                {"name": label, **asdict(self.usage[label])}
                for label in sorted(list(self.usage)[-_LISTED_MAX:])
            ],
        }


def _topic_json(topic: TopicStatus, limit: int) -> dict[str, Any]:
    return {
        "name": topic.name,
        "compacted": topic.compacted,
        "offsets": topic.offsets,
        "records_s": topic.records_s,
        "partition_count": len(topic.ends),
        "partitions": [
            {"partition": number, "end": end, "leader": topic.leaders[number]}
            for number, end in enumerate(topic.ends[:limit])
        ],
    }


def _group_json(group: KafkaGroupStatus, limit: int) -> dict[str, Any]:
    worst = sorted(group.lag.items(), key=lambda each: -each[1])[:limit]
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


def take_snapshot(
    state: GatewayState, members: Container[int], at: float, before: GatewaySnapshot
) -> GatewaySnapshot:
    """Build a snapshot of the state. `members` has the member ids of the live gateways."""
    up = {node.id for node in state.nodes.values() if node.member in members}
    leaders = [id_ if id_ in up else None for id_ in state.leaders]
    # Offsets may jump between eras, so rates are computed only within one.
    comparable = before.topics if before.era == state.era and before.at < at else ()
    previous_offsets = {each.generation: each.offsets for each in comparable}

    def topic_status(topic: Topic) -> TopicStatus:
        ends = tuple(each.end for each in topic.partitions)
        offsets = sum(topic.offsets_from(number, 0) for number in range(len(ends)))
        old = previous_offsets.get(topic.generation)
        return TopicStatus(
            topic.name,
            topic.generation,
            "compact" in topic.configs.get("cleanup.policy", ""),
            ends,
            tuple(leaders[topic.slot(number)] for number in range(len(ends))),
            None if old is None else (offsets - old) / (at - before.at),
            offsets,
        )

    topics, groups = tuple(map(topic_status, state.topics.values())), tuple(group_statuses(state))
    led = Counter(id_ for each in topics for id_ in each.leaders)
    coordinated = Counter(leaders[slot_of_name(each.name)] for each in groups)
    gateways = tuple(
        GatewayStatus(
            id_,
            str(Address(node.host, node.port)),
            id_ in up,
            led[id_],
            coordinated[id_],
            {each.title: str(Address(each.host, each.port)) for each in node.listeners},
        )
        for id_, node in sorted(state.nodes.items())
        if id_ in up or id_ in state.leaders
    )
    return GatewaySnapshot(at, state.era, gateways, topics, groups, usage=dict(state.usage))


class GatewayMonitor:
    """Produces snapshots on demand, and replays the log for as long as it is being polled."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._replayer = StateReplayer(log)
        self._replay_task: asyncio.Task[None] | None = None
        self._polled_at = 0.0
        self._members: Container[int] = ()
        self._last = GatewaySnapshot()

    async def poll(self, timeout_s: float) -> GatewaySnapshot:
        """Return a current snapshot, or one with a `problem`. Calls must not overlap."""
        self._polled_at = self._log.endpoint.now()
        try:
            self._raise_if_failed()
            if self._replay_task is None:
                self._replayer, self._last = StateReplayer(self._log), GatewaySnapshot()
                self._replay_task = asyncio.create_task(self._replay())
            async with asyncio.timeout(timeout_s):
                await run_until_first(self._refresh(), asyncio.wait([self._replay_task]))
            self._raise_if_failed()
        except TimeoutError:
            return GatewaySnapshot(problem=self._timeout_reason())
        except CorfuError as error:
            return GatewaySnapshot(problem=str(error))
        # With many groups this takes long, which must not count towards the timeout.
        now = self._log.endpoint.now()
        self._last = take_snapshot(self._replayer.state, self._members, now, self._last)
        return self._last

    async def close(self) -> None:
        """Stop replaying."""
        if self._replay_task is not None:
            await cancel_and_wait(self._replay_task)

    def _raise_if_failed(self) -> None:
        """Raise the error that ended the replay task, if any. The next poll restarts it."""
        if self._replay_task is not None and self._replay_task.done():
            ended, self._replay_task = self._replay_task, None
            ended.result()

    async def _refresh(self) -> None:
        now = self._log.endpoint.now
        self._members = {
            each.member for each in await live_gateways(self._log, now() + _REQUEST_TIMEOUT_S)
        }
        await self._replayer.catch_up()

    def _timeout_reason(self) -> str:
        if self._replayer.is_replaying:
            return f"the log is still being read, at offset {self._replayer.state.at:,}"
        return "waiting for the gateways' checkpoint; a running gateway writes one after a trim"

    async def _replay(self) -> None:
        await run_until_first(self._replayer.run(), self._wait_until_idle())

    async def _wait_until_idle(self) -> None:
        endpoint = self._log.endpoint
        while (left_s := self._polled_at + IDLE_TIMEOUT_S - endpoint.now()) > 0:
            await endpoint.sleep(left_s + 1)

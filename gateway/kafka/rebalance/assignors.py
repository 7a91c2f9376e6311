"""The server-side partition assignors: Kafka's `uniform` and `range`.

Assignors are idempotent: given their own result as the members' targets, they return it again. A
coordinator can therefore run one at any time, and start a rebalance only if the result differs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping

from corfu.gateway.state.groups import KafkaMember, PartitionAssignment

from .subscriptions import TopicCatalog, TopicInfo, TopicPartition, assignment_of

_Subscribers = tuple[int, ...]
"""The members that subscribe to a topic, as indexes into the list of members."""


def assign(
    members: Collection[KafkaMember], catalog: TopicCatalog
) -> dict[str, PartitionAssignment]:
    """Return each member's target assignment. Every subscribed partition goes to one member."""
    # Sort static members by instance id, so that a restart, which changes the id, moves nothing.
    order = sorted(members, key=lambda each: (each.instance is None, each.instance or each.id))
    subscribers: dict[TopicInfo, list[int]] = {}
    for index, member in enumerate(order):
        for name in catalog.names(member):
            subscribers.setdefault(catalog.topics[name], []).append(index)
    topics = {topic: tuple(each) for topic, each in subscribers.items()}
    targets = ASSIGNORS[preferred_assignor(members)](order, topics)
    return {member.id: assignment_of(target) for member, target in zip(order, targets, strict=True)}


def preferred_assignor(members: Collection[KafkaMember]) -> str:
    """Return the name of the assignor that most members request."""
    votes = Counter(member.assignor for member in members)
    return max(ASSIGNORS, key=votes.__getitem__)


def _range(
    members: list[KafkaMember], topics: Mapping[TopicInfo, _Subscribers]
) -> list[list[TopicPartition]]:
    """Assign contiguous ranges. A member gets the same numbers in topics of equal size."""
    targets: list[list[TopicPartition]] = [[] for _ in members]
    for topic, subscribers in topics.items():
        each, extra = divmod(topic.partitions, len(subscribers))
        start = 0
        for turn, subscriber in enumerate(subscribers):
            end = start + each + (turn < extra)
            targets[subscriber] += [(topic.id, number) for number in range(start, end)]
            start = end
    return targets


def _uniform(
    members: list[KafkaMember], topics: Mapping[TopicInfo, _Subscribers]
) -> list[list[TopicPartition]]:
    """Balance partition counts as far as subscriptions allow, while moving few partitions."""
    before = {
        (topic, number): index
        for index, member in enumerate(members)
        for topic, numbers in member.target.items()
        for number in numbers
    }
    # Partitions with the same subscribers are interchangeable, and form a pool.
    pools: dict[_Subscribers, list[TopicPartition]] = {}
    for topic, subscribers in topics.items():
        pools.setdefault(subscribers, []).extend((topic.id, n) for n in range(topic.partitions))
    assigned: list[dict[int, list[TopicPartition]]] = []
    loads = [0] * len(members)
    free = []
    for subscribers in sorted(pools, key=len):
        pool: dict[int, list[TopicPartition]] = {subscriber: [] for subscriber in subscribers}
        assigned.append(pool)
        for partition in pools[subscribers]:
            if before.get(partition) in pool:
                pool[before[partition]].append(partition)
                loads[before[partition]] += 1
            else:
                free.append((pool, partition))
        # Partitions are given away from the end, so take some of each topic, not a whole topic.
        for owned in pool.values():
            owned.sort(key=lambda partition: partition[1])
    for pool, partition in free:
        receiver = min(pool, key=loads.__getitem__)
        pool[receiver].append(partition)
        loads[receiver] += 1
    while sum(_move_one(pool, loads) for pool in assigned):
        pass
    return [
        [partition for pool in assigned for partition in pool.get(i, ())]
        for i in range(len(members))
    ]


def _move_one(pool: dict[int, list[TopicPartition]], loads: list[int]) -> bool:
    """Move one partition from a pool's most loaded to its least loaded member, if that helps."""
    donor = max(filter(pool.__getitem__, pool), key=loads.__getitem__)
    receiver = min(pool, key=loads.__getitem__)
    if loads[donor] - loads[receiver] < 2:
        return False
    pool[receiver].append(pool[donor].pop())
    loads[donor] -= 1
    loads[receiver] += 1
    return True


ASSIGNORS: dict[
    str, Callable[[list[KafkaMember], Mapping[TopicInfo, _Subscribers]], list[list[TopicPartition]]]
] = {
    "uniform": _uniform,
    "range": _range,
}
"""Assignors by name. The first is the default."""

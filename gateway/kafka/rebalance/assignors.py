"""The server-side partition assignors: Kafka's `uniform` and `range`.

Assignors are idempotent: given their own result as the members' targets, they return it again. A
coordinator can therefore run one at any time, and start a rebalance only if the result differs.
They run in steps, because their cost grows with the partitions and the members.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from operator import itemgetter

from corfu.core.steps import Steps
from corfu.gateway.kafka.state.groups import KafkaMember, PartitionAssignment

from .subscriptions import TopicCatalog, TopicInfo, TopicPartition, assignment_of

_Subscribers = tuple[int, ...]
"""The members that subscribe to a topic, as indexes into the list of members."""

_Targets = list[list[TopicPartition]]
"""The target partitions of each member."""

_Heap = list[tuple[int, int]]
"""A heap of members: the load, which is negated for donors, and the index."""

_MEMBERS_PER_US = 16
"""Estimated speed of copying or hashing subscribers. Any other item costs about 1 us."""


def assign(
    members: Collection[KafkaMember], catalog: TopicCatalog
) -> Steps[dict[str, PartitionAssignment]]:
    """Return each member's target assignment. Every subscribed partition goes to one member."""
    # Sort static members by instance id, so that a restart, which changes the id, moves nothing.
    order = sorted(members, key=lambda each: (each.instance is None, each.instance or each.id))
    subscribers: dict[TopicInfo, list[int]] = {}
    for index, member in enumerate(order):
        names = catalog.names(member)
        yield 1 + len(names)
        for name in names:
            subscribers.setdefault(catalog.topics[name], []).append(index)
    topics = {}
    for topic, indexes in subscribers.items():
        yield 1 + len(indexes) // _MEMBERS_PER_US
        topics[topic] = tuple(indexes)
    targets = yield from ASSIGNORS[preferred_assignor(members)](order, topics)
    assignments = {}
    for member, target in zip(order, targets, strict=True):
        yield 1 + len(target)
        assignments[member.id] = assignment_of(target)
    return assignments


def preferred_assignor(members: Collection[KafkaMember]) -> str:
    """Return the name of the assignor that most members request."""
    votes = Counter(member.assignor for member in members)
    return max(ASSIGNORS, key=votes.__getitem__)


def _range(members: list[KafkaMember], topics: Mapping[TopicInfo, _Subscribers]) -> Steps[_Targets]:
    """Assign contiguous ranges. A member gets the same numbers in topics of equal size."""
    targets: _Targets = [[] for _ in members]
    for topic, subscribers in topics.items():
        yield topic.partitions + len(subscribers)
        each, extra = divmod(topic.partitions, len(subscribers))
        start = 0
        for turn, subscriber in enumerate(subscribers):
            end = start + each + (turn < extra)
            targets[subscriber] += [(topic.id, number) for number in range(start, end)]
            start = end
    return targets


def _uniform(
    members: list[KafkaMember], topics: Mapping[TopicInfo, _Subscribers]
) -> Steps[_Targets]:
    """Balance partition counts as far as subscriptions allow, while moving few partitions."""
    before: dict[TopicPartition, int] = {}
    for index, member in enumerate(members):
        for id_, numbers in member.target.items():
            yield len(numbers)
            before.update({(id_, number): index for number in numbers})
    # Partitions with the same subscribers are interchangeable, and form a pool.
    pools: dict[_Subscribers, list[TopicPartition]] = {}
    for topic, subscribers in topics.items():
        yield topic.partitions + len(subscribers) // _MEMBERS_PER_US
        pools.setdefault(subscribers, []).extend((topic.id, n) for n in range(topic.partitions))
    assigned: list[dict[int, list[TopicPartition]]] = []
    loads = [0] * len(members)
    free: list[list[TopicPartition]] = []
    for subscribers in sorted(pools, key=len):
        pool: dict[int, list[TopicPartition]] = {subscriber: [] for subscriber in subscribers}
        assigned.append(pool)
        free.append([])
        for partition in pools[subscribers]:
            yield 1
            if before.get(partition) in pool:
                pool[before[partition]].append(partition)
                loads[before[partition]] += 1
            else:
                free[-1].append(partition)
        # Partitions are given away from the end, so take some of each topic, not a whole topic.
        for owned in pool.values():
            yield 1 + len(owned)
            owned.sort(key=itemgetter(1))
    for pool, partitions in zip(assigned, free, strict=True):
        yield len(pool)
        receivers = sorted((loads[index], index) for index in pool)
        for partition in partitions:
            yield 1
            receiver = receivers[0][1]
            pool[receiver].append(partition)
            loads[receiver] += 1
            heapq.heapreplace(receivers, (loads[receiver], receiver))
    yield from _balance(assigned, loads)
    targets: _Targets = [[] for _ in members]
    for pool in assigned:
        yield len(pool)
        for index, owned in pool.items():
            targets[index] += owned
    return targets


def _balance(assigned: list[dict[int, list[TopicPartition]]], loads: list[int]) -> Steps[None]:
    """Move partitions within their pools until no move makes the loads more even."""
    has_moved = True
    while has_moved:
        has_moved = False
        for pool in assigned:
            yield len(pool) // 2
            donors = sorted([(-loads[index], index) for index, owned in pool.items() if owned])
            receivers = sorted([(loads[index], index) for index in pool])
            # Pools take turns, because they share members. A turn is long enough to repay sorting.
            for _ in range(1 + len(pool) // 4):
                yield 2
                if not _move_one(pool, loads, donors, receivers):
                    break
                has_moved = True


def _move_one(
    pool: dict[int, list[TopicPartition]], loads: list[int], donors: _Heap, receivers: _Heap
) -> bool:
    """Move one partition from a pool's most loaded to its least loaded member, if that helps."""
    if not donors or loads[donor := donors[0][1]] - loads[receiver := receivers[0][1]] < 2:
        return False
    pool[receiver].append(pool[donor].pop())
    loads[donor] -= 1
    loads[receiver] += 1
    heapq.heapreplace(receivers, (loads[receiver], receiver))
    heapq.heappop(donors)
    if pool[donor]:
        heapq.heappush(donors, (-loads[donor], donor))
    return True


ASSIGNORS: dict[
    str, Callable[[list[KafkaMember], Mapping[TopicInfo, _Subscribers]], Steps[_Targets]]
] = {
    "uniform": _uniform,
    "range": _range,
}
"""Assignors by name. The first is the default."""

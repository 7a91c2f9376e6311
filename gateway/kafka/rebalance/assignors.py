"""The server-side partition assignors: Kafka's `uniform` and `range`.

Assignors are idempotent: given their own result as the members' targets, they return it again. A
coordinator can therefore run one at any time, and start a rebalance only if the result differs.
They run in steps, because their cost grows with the partitions times the members.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from operator import itemgetter

from corfu.gateway.kafka.state.groups import KafkaMember, PartitionAssignment
from corfu.steps import Steps

from .subscriptions import TopicCatalog, TopicInfo, TopicPartition, assignment_of

_Subscribers = tuple[int, ...]
"""The members that subscribe to a topic, as indexes into the list of members."""

_Targets = list[list[TopicPartition]]
"""The target partitions of each member."""

_MEMBERS_PER_US = 16
"""Estimated speed of comparing the loads of members. Any other item costs about 1 us."""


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
    free = []
    for subscribers in sorted(pools, key=len):
        pool: dict[int, list[TopicPartition]] = {subscriber: [] for subscriber in subscribers}
        assigned.append(pool)
        for partition in pools[subscribers]:
            yield 1
            if before.get(partition) in pool:
                pool[before[partition]].append(partition)
                loads[before[partition]] += 1
            else:
                free.append((pool, partition))
        # Partitions are given away from the end, so take some of each topic, not a whole topic.
        for owned in pool.values():
            yield 1 + len(owned)
            owned.sort(key=itemgetter(1))
    for pool, partition in free:
        yield 1 + len(pool) // _MEMBERS_PER_US
        receiver = min(pool, key=loads.__getitem__)
        pool[receiver].append(partition)
        loads[receiver] += 1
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
            yield 2 + 2 * len(pool) // _MEMBERS_PER_US
            has_moved |= _move_one(pool, loads)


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
    str, Callable[[list[KafkaMember], Mapping[TopicInfo, _Subscribers]], Steps[_Targets]]
] = {
    "uniform": _uniform,
    "range": _range,
}
"""Assignors by name. The first is the default."""

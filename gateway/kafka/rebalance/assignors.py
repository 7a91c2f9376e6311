"""How a coordinator shares partitions out: Kafka's `uniform` and `range`.

Pure. Given its own result as the members' targets, an assignor returns it again. So a coordinator
can always ask, and starts a rebalance only if the answer differs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping

from corfu.gateway.state.groups import Member, Share

from .subscriptions import Catalog, Listed, Place, share_of

_Readers = tuple[int, ...]
"""The members that subscribe to a topic, by their place in the list of members."""


def assign(members: Collection[Member], catalog: Catalog) -> dict[str, Share]:
    """Return each member's target: every partition that any of them wants goes to one."""
    # Static members first, by name: a restart, which changes the id, then moves nothing.
    order = sorted(members, key=lambda each: (each.instance is None, each.instance or each.id))
    readers: dict[Listed, list[int]] = {}
    for index, member in enumerate(order):
        for name in catalog.names(member):
            readers.setdefault(catalog.topics[name], []).append(index)
    topics = {topic: tuple(each) for topic, each in readers.items()}
    targets = ASSIGNORS[favourite(members)](order, topics)
    return {member.id: share_of(target) for member, target in zip(order, targets, strict=True)}


def favourite(members: Collection[Member]) -> str:
    """Return the name of the assignor that most members ask for."""
    votes = Counter(member.assignor for member in members)
    return max(ASSIGNORS, key=votes.__getitem__)


def _range(members: list[Member], topics: Mapping[Listed, _Readers]) -> list[list[Place]]:
    """Give neighbouring partitions to each; of topics of equal size, the same numbers."""
    targets: list[list[Place]] = [[] for _ in members]
    for topic, readers in topics.items():
        each, extra = divmod(topic.partitions, len(readers))
        start = 0
        for turn, reader in enumerate(readers):
            end = start + each + (turn < extra)
            targets[reader] += [(topic.id, number) for number in range(start, end)]
            start = end
    return targets


def _uniform(members: list[Member], topics: Mapping[Listed, _Readers]) -> list[list[Place]]:
    """Give each as many as the others, as far as subscriptions allow, and move few."""
    before = {
        (topic, number): index
        for index, member in enumerate(members)
        for topic, numbers in member.target.items()
        for number in numbers
    }
    # Partitions with the same readers are interchangeable, and form a pool.
    pools: dict[_Readers, list[Place]] = {}
    for topic, readers in topics.items():
        pools.setdefault(readers, []).extend((topic.id, n) for n in range(topic.partitions))
    hands: list[dict[int, list[Place]]] = []
    loads = [0] * len(members)
    free = []
    for readers in sorted(pools, key=len):
        hand: dict[int, list[Place]] = {reader: [] for reader in readers}
        hands.append(hand)
        for place in pools[readers]:
            if before.get(place) in hand:
                hand[before[place]].append(place)
                loads[before[place]] += 1
            else:
                free.append((hand, place))
        # What is given away comes off the end: some of each topic, not one topic whole.
        for held in hand.values():
            held.sort(key=lambda place: place[1])
    for hand, place in free:
        taker = min(hand, key=loads.__getitem__)
        hand[taker].append(place)
        loads[taker] += 1
    while sum(_level(hand, loads) for hand in hands):
        pass
    return [[place for hand in hands for place in hand.get(i, ())] for i in range(len(members))]


def _level(hand: dict[int, list[Place]], loads: list[int]) -> bool:
    """Move one partition of a pool from its busiest holder to its idlest reader, if that helps."""
    giver = max(filter(hand.__getitem__, hand), key=loads.__getitem__)
    taker = min(hand, key=loads.__getitem__)
    if loads[giver] - loads[taker] < 2:
        return False
    hand[taker].append(hand[giver].pop())
    loads[giver] -= 1
    loads[taker] += 1
    return True


ASSIGNORS: dict[str, Callable[[list[Member], Mapping[Listed, _Readers]], list[list[Place]]]] = {
    "uniform": _uniform,
    "range": _range,
}
"""The first is the default."""

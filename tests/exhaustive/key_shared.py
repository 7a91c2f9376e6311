"""Models of keys that move between the consumers of a Key_Shared subscription.

They run the gateway's `KeyRouter`. Consumers join, leave, receive, acknowledge in any order and ask
for redelivery, at any time.
"""

from __future__ import annotations

from functools import partial
from heapq import heappush
from typing import NamedTuple

from corfu.gateway.pulsar.topics import key_shared
from corfu.gateway.pulsar.topics.key_shared import HASHES, HashRanges, KeyRouter

from .atomic import AtomicModel, with_item
from .planting import Patch

LOW, MIDDLE, HIGH = 1, HASHES // 2 - 1, HASHES - 1
ALIGNMENT = HASHES // 8
"""Auto split is explored only at multiples of this, because repeated joins can reach any bounds."""
UNREAD, WAITING, ACKNOWLEDGED = "unread", "waiting", "acknowledged"


class Setup(NamedTuple):
    hashes: tuple[int, ...]
    """The key hash of each batch. A batch's position is its index."""
    consumers: dict[str, tuple[tuple[int, int], ...]]
    """Each consumer's sticky ranges, which are empty for auto split."""

    @property
    def is_sticky(self):
        return any(self.consumers.values())


class State(NamedTuple):
    batches: tuple[str, ...]
    """For each batch, one of the three constants or the consumer that holds it."""
    router: tuple = ((), (), (), ())


def _freeze(router):
    return (
        tuple(router.ranges.ranges),
        tuple(sorted((name, tuple(sorted(own))) for name, own in router._ready.items())),
        tuple(sorted((hash_, tuple(sorted(own))) for hash_, own in router._blocked.items())),
        tuple(sorted(router._holders.items())),
    )


def _thaw(setup, state):
    ranges, ready, blocked, holders = state.router
    router = KeyRouter(is_sticky=setup.is_sticky)
    router.ranges.ranges = list(ranges)
    router._ready = {name: list(own) for name, own in ready}
    router._blocked = {hash_: list(own) for hash_, own in blocked}
    router._holders = dict(holders)
    return router


def _step(step, setup, *args):
    """Adapt a step that changes the router, and returns the batches' new states or None."""

    def run(state):
        router = _thaw(setup, state)
        batches = step(setup, router, state.batches, *args)
        return batches if batches is None else State(batches, _freeze(router))

    return run


def read(setup, router, batches):
    if UNREAD not in batches:
        return None
    at = batches.index(UNREAD)
    router.offer(at, setup.hashes[at])
    return with_item(batches, at, WAITING)


def join(setup, router, batches, name):
    ranges = setup.consumers[name]
    if name in router._ready or key_shared.range_conflict([*router.ranges.of(), *ranges]):
        return None
    router.add(name, ranges)
    is_aligned = all(first % ALIGNMENT == 0 for first, _ in router.ranges.of())
    return batches if is_aligned or setup.is_sticky else None


def leave(setup, router, batches, name):
    if name not in router._ready:
        return None
    router.remove(name)
    for at in range(len(batches)):
        batches = redeliver(setup, router, batches, name, at) or batches
    return batches


def receive(setup, router, batches, name):
    if name not in router._ready or (at := router.peek(name)) is None:
        return None
    router.take(name)
    return with_item(batches, at, name if batches[at] == WAITING else "duplicate")


def acknowledge(setup, router, batches, name, at):
    if batches[at] != name:
        return None
    router.release(setup.hashes[at])
    return with_item(batches, at, ACKNOWLEDGED)


def redeliver(setup, router, batches, name, at):
    if batches[at] != name:
        return None
    router.release(setup.hashes[at])
    router.offer(at, setup.hashes[at])
    return with_item(batches, at, WAITING)


def violation(setup, state):
    router, batches = _thaw(setup, state), state.batches
    if "duplicate" in batches:
        return "a batch that was not waiting was delivered"
    for hash_ in set(setup.hashes):
        own = [at for at, each in enumerate(setup.hashes) if each == hash_]
        holders = {batches[at] for at in own} & setup.consumers.keys()
        if len(holders) > 1:
            return f"{sorted(holders)} both hold batches of hash {hash_}"
        if not (waiting := [at for at in own if batches[at] == WAITING]):
            continue
        owner = router.ranges.owner(hash_)
        if owner is None and router._ready and not setup.is_sticky:
            return f"hash {hash_} has no consumer"
        for name in router._ready:
            if router.peek(name) in waiting[1:]:
                return f"batch {router.peek(name)} can overtake batch {waiting[0]} of its key"
        ready = [at for at, _ in router._ready.get(owner, ())]
        if owner is not None and holders <= {owner} and not set(waiting) <= set(ready):
            return f"{owner} is not offered the batches {waiting}, although their hash is free"
    return ""


def _model(name, setup):
    steps = {"subscription": {"reads a batch": _step(read, setup)}}
    for consumer in setup.consumers:
        own = steps[consumer] = {
            "joins": _step(join, setup, consumer),
            "leaves": _step(leave, setup, consumer),
            "receives": _step(receive, setup, consumer),
        }
        for at in range(len(setup.hashes)):
            own[f"acknowledges {at}"] = _step(acknowledge, setup, consumer, at)
            own[f"asks for {at} again"] = _step(redeliver, setup, consumer, at)
    return AtomicModel(name, State((UNREAD,) * len(setup.hashes)), steps, partial(violation, setup))


def models():
    """Return the models by name."""
    three = dict.fromkeys("ABC", ())
    sticky = {"A": ((0, MIDDLE),), "B": ((MIDDLE, HIGH),), "C": ((0, LOW), (HIGH, HIGH))}
    made = (
        _model("key-shared-two", Setup((LOW, LOW, HIGH, LOW), dict.fromkeys("AB", ()))),
        _model("key-shared-three", Setup((LOW, MIDDLE, LOW, HIGH, LOW), three)),
        _model("key-shared-sticky", Setup((LOW, MIDDLE, LOW, HIGH, MIDDLE), sticky)),
    )
    return {model.name: model for model in made}


# Planted bugs.


def no_draining():
    """A key moves at once, although its old consumer holds some of its batches."""
    return (Patch(KeyRouter, "_is_draining", lambda *_: False),)


def drained_by_first_ack():
    """A key moves when its old consumer has acknowledged one of its batches."""

    def release(router, hash_):
        router._holders.pop(hash_, None)
        router._unblock(hash_)

    return (Patch(KeyRouter, "release", release),)


def never_unblocked():
    """The batches of a drained key stay blocked."""
    return (Patch(KeyRouter, "_unblock", lambda *_: None),)


def redelivered_last():
    """A batch that is redelivered waits behind the later batches of its key."""

    def peek(router, consumer):
        return max(router._ready[consumer], default=(None,))[0]

    return (Patch(KeyRouter, "peek", peek),)


def queued_batches_stay():
    """Batches that are queued for a consumer stay there when their key moves."""

    def add(router, consumer, _):
        router.ranges.split(consumer)
        router._ready[consumer] = []

    return (Patch(KeyRouter, "add", add),)


def blocked_batches_stay():
    """Blocked batches are not routed again when a consumer joins or leaves."""
    real = KeyRouter._route_again

    def route_again(router):
        blocked, router._blocked = router._blocked, {}
        real(router)
        for hash_, positions in blocked.items():
            router._blocked.setdefault(hash_, []).extend(positions)

    return (Patch(KeyRouter, "_route_again", route_again),)


def returned_to_holder():
    """The batches of a draining key go to its old consumer, so that it may never move."""
    real = KeyRouter._route

    def route(router, position, hash_):
        holder = router._holders.get(hash_, (None,))[0]
        if holder in router._ready:
            heappush(router._ready[holder], (position, hash_))
        else:
            real(router, position, hash_)

    return (Patch(KeyRouter, "_route", route),)


def range_not_merged():
    """Nobody takes over the range of a consumer that has left."""
    return (Patch(HashRanges, "merge", HashRanges.drop),)


KEY_SHARED_BUGS = {
    "key-shared-" + bug.__name__.replace("_", "-"): ("key-shared-two", bug)
    for bug in (
        no_draining,
        drained_by_first_ack,
        never_unblocked,
        redelivered_last,
        queued_batches_stay,
        blocked_batches_stay,
        returned_to_holder,
        range_not_merged,
    )
}

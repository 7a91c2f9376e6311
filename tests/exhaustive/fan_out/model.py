"""The nodes and invariants of the fan-out and relay models."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple, cast

from tests.exhaustive.machine import Envelope, Node
from tests.exhaustive.model import PrologueStep

from .clients import CHAIN, DIES, FAN_OUT, Filler, Reader, RelayedWriter, Writer
from .leader import Leader, TokenGranter
from .messages import (
    JUNK,
    NOTHING,
    AppendFailed,
    EpochActivated,
    ReadFoundNothing,
    ReadStarted,
    State,
    ValueReported,
)
from .unit import Facts, Unit


class GhostState(NamedTuple):
    """Ghost state: the values ever reported to clients, and the newest activated epoch."""

    told: tuple[str, ...]
    never: frozenset[tuple[int, str]] = frozenset()
    reading_after: frozenset[int] = frozenset()
    """Offsets for which a read began after their value had been reported."""
    active: int = 1


class FanOutModel:
    """Model of a chain, its clients and the leaders."""

    def __init__(
        self,
        name: str,
        clients: str = "writer filler reader",
        *,
        chains: str = "123",
        ways: tuple[str, ...] = (FAN_OUT,),
        rival: tuple[str, ...] = (FAN_OUT,),
        offsets: int = 1,
        filled: bool = False,
        **budgets: int,
    ) -> None:
        """Define a model.

        Args:
            name: The model's name.
            clients: The participating clients. A "rival" writes with the writer's token, and
                "relayed" replaces the writer with one whose entry the leader relays.
            chains: The chain of each epoch: "12 2" is two units, and then only the second.
            ways: How the writer sends its entry in each successive transmission.
            rival: The same for the rival.
            offsets: Number of offsets that the leader may grant.
            filled: The head initially holds junk that no other node knows of.
            budgets: Maximum count of each kind of fault.
        """
        self.name = name
        self.chains = tuple(tuple(f"u{number}" for number in chain) for chain in chains.split())
        self._units = first = self.chains[0]
        who = tuple(clients.replace("relayed", "writer").split())

        def unit(name: str) -> Callable[[], Node]:
            holds = JUNK if filled and name == first[0] else NOTHING
            return lambda: Unit(name, first, holds, offsets=offsets, syncs="crash" in budgets)

        makers: dict[str, Callable[[], Node]] = {
            "writer": lambda: Writer("writer", first, ways),
            "relayed": lambda: RelayedWriter("writer", first, ways, offsets),
            "rival": lambda: Writer("rival", first, rival),
            "filler": lambda: Filler("filler", first),
            "reader": lambda: Reader("reader", first),
        }
        self.nodes: dict[str, Callable[[], Node]] = {name: unit(name) for name in first}
        made = (makers[client] for client in clients.split())
        self.nodes.update(zip(who, made, strict=True))
        if len(self.chains) > 1:
            self.nodes["leader"] = lambda: Leader(self.chains, who)
        if "relayed" in clients:
            self.nodes["granter"] = lambda: TokenGranter(first, offsets)
        self._ends = slice(len(first), len(first) + len(who))
        # A request to a newly sealed unit gets no reply, and the model does not retry it.
        self._all_answered = len(self.chains) == 1 and not budgets.keys() - {"duplicate"}
        self.budgets = {"close": 1, **budgets}
        self.ghost: Hashable = GhostState((NOTHING,) * offsets)
        self.prologue: tuple[PrologueStep, ...] = ()

    def observe(self, ghost: Hashable, told: Hashable) -> Hashable | str:
        seen = cast("GhostState", ghost)
        match told:
            case ValueReported(offset, value):
                known = seen.told[offset]
                if known not in (NOTHING, value):
                    return f"{offset} was told to be {known}, and now {value}"
                return seen._replace(told=(*seen.told[:offset], value, *seen.told[offset + 1 :]))
            case AppendFailed(offset, entry):
                return seen._replace(never=seen.never | {(offset, entry)})
            case ReadStarted(offset) if seen.told[offset]:
                return seen._replace(reading_after=seen.reading_after | {offset})
            case ReadFoundNothing(offset) if offset in seen.reading_after:
                return f"a read of {offset} found nothing, begun after {seen.told[offset]} stood"
            case EpochActivated(epoch):
                return seen._replace(active=epoch)
            case _:
                return seen

    def wrong(self, facts: tuple[Hashable, ...], ghost: Hashable) -> str:
        seen = cast("GhostState", ghost)
        by_name = dict(zip(self._units, cast("tuple[Facts, ...]", facts), strict=False))
        chain = [(name, by_name[name]) for name in self.chains[seen.active - 1]]
        # Every later read will return the value that the head holds.
        decided = [place.held for place in chain[0][1].memory]
        for offset, entry in seen.never:
            if entry in (decided[offset], seen.told[offset]):
                return f"{entry} stands at {offset}, its writer was told that it never would"
        if decided.count("writer") > 1:
            return "the writer's entry stands at two offsets"
        return "".join(_wrong_at(chain, offset, told) for offset, told in enumerate(seen.told))

    def message_violation(self, facts: Hashable, envelope: Envelope) -> str:
        return ""

    def quiescent_violation(self, facts: tuple[Hashable, ...], ghost: Hashable) -> str:
        """Check that every client eventually gets a reply if no message is lost."""
        waits = self._all_answered and not all(facts[self._ends])
        return "a client waits forever" if waits else ""


def _wrong_at(chain: list[tuple[str, Facts]], offset: int, told: str) -> str:
    for at, (name, unit) in enumerate(chain):
        held, durable = unit.memory[offset].held, unit.durable[offset]
        # Every value that a unit holds is durable at all upstream units.
        for above, before in chain[:at] if held else ():
            other = before.durable[offset]
            if other.value != held and other.state is not State.DAMAGED:
                return f"{name} holds {held} at {offset}, {above} has {_show(other)} on disk"
        if told not in (NOTHING, durable.value) and durable.state is not State.DAMAGED:
            return f"{told} was told of {offset}, {name} has {_show(durable)} on disk"
    return ""


def _show(place: object) -> str:
    state, value, _ = cast("tuple[State, str, int]", place)
    return f"{state} {value}".strip()


def models() -> dict[str, FanOutModel]:
    """Return all fan-out and relay models by name."""
    two = "writer filler"
    found = (
        FanOutModel("fan-out-clients"),
        FanOutModel("fan-out-again", two, chains="12", ways=(CHAIN, FAN_OUT, CHAIN), duplicate=1),
        FanOutModel("fan-out-dies", "writer reader", chains="12", ways=(DIES,)),
        FanOutModel("fan-out-dropped", two, chains="12 2"),
        FanOutModel("fan-out-reader", "writer reader", chains="12 2"),
        FanOutModel("fan-out-three-dropped", two, chains="123 23"),
        FanOutModel("fan-out-crash", two, chains="12 12", ways=(FAN_OUT, CHAIN), crash=1),
        FanOutModel("fan-out-damage", chains="12 12", clients="writer", damage=1),
        FanOutModel("fan-out-three-damage", two, chains="123 123", ways=(DIES,), damage=1),
        FanOutModel("fan-out-back", two, chains="12 1 12", ways=(DIES,)),
        FanOutModel("fan-out-rival", "writer rival", chains="12 2"),
        FanOutModel(
            "relay-forgotten", "relayed", chains="12", offsets=2, busy=1, forget=1, duplicate=1
        ),
        FanOutModel("relay-dropped", "relayed", chains="12 2", offsets=2, other=1),
        FanOutModel("relay-filled", "relayed", chains="12 2", ways=(CHAIN,), filled=True, busy=1),
    )
    return {model.name: model for model in found}


def large_models() -> list[FanOutModel]:
    """Return models that are too large for an exhaustive search, for random walks."""
    four = "writer rival filler reader"
    fan_out, chain = (FAN_OUT, CHAIN, FAN_OUT), (CHAIN, FAN_OUT)
    relayed = {"offsets": 2, "other": 1, "busy": 1, "forget": 1, "duplicate": 3}
    return [
        FanOutModel(
            "rival", four, chains="123 23 3", ways=fan_out, rival=chain, duplicate=3, crash=2
        ),
        FanOutModel(
            "damage", four, chains="123 123 23", ways=chain, duplicate=1, damage=1, crash=1
        ),
        FanOutModel(
            "back", "writer filler reader", chains="123 13 132 32", ways=fan_out, duplicate=2
        ),
        FanOutModel("relayed", "relayed filler reader", chains="123 23 3", ways=chain, **relayed),
        FanOutModel(
            "relay-crash", "relayed filler", chains="12 12 2", ways=chain, crash=1, **relayed
        ),
    ]

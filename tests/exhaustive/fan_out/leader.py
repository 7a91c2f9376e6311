"""Model leaders: one creates the later epochs, and one grants the first epoch's tokens."""

from __future__ import annotations

from tests.exhaustive.machine import Envelope, Event, InternalAction, Outcome

from .messages import (
    NOTHING,
    EpochActivated,
    Fill,
    Filled,
    Grant,
    Install,
    Layout,
    Offer,
    Place,
    Rebuild,
    RebuildDone,
    Seal,
    Sealed,
    Write,
)

SEAL = "begins a new epoch"
CLOSE = "closes the offset, for a unit that comes back"
BUSY = "is too busy for the next entry"
OTHER = "grants an offset to somebody else"
FORGET = "forgets a client"


class Leader:
    """Creates successive epochs, each with a given chain."""

    def __init__(self, chains: tuple[tuple[str, ...], ...], clients: tuple[str, ...]) -> None:
        """Create the leader. `chains` has the chain of each epoch, starting at 1."""
        self._chains = chains
        self._clients = clients
        self._epoch = 1
        self._sealed: dict[str, tuple[Place, ...]] | None = None
        """Each sealed unit's contents, or None if no reconfiguration is in progress."""
        self._rebuilt = False

    def apply(self, event: Event) -> Outcome:
        if isinstance(event, InternalAction):
            if event.name == CLOSE:
                return Outcome((Envelope("leader", self._chain[0], Fill(self._epoch, 0)),))
            self._epoch += 1
            self._sealed = {}
            return self._to_all(Seal(self._epoch))
        match event.message:
            case Sealed(epoch=epoch, places=places) if (
                epoch == self._epoch and self._sealed is not None
            ):
                self._sealed[event.source] = places
                if len(self._sealed) == len(self._chain):
                    return self._activate()
            case Filled(epoch=epoch, offset=offset, value=value) if epoch == self._epoch:
                return Outcome((Envelope("leader", self._joining, Rebuild(epoch, offset, value)),))
            case RebuildDone():
                self._rebuilt = True
        return Outcome()

    @property
    def _chain(self) -> tuple[str, ...]:
        return self._chains[self._epoch - 1]

    @property
    def _joining(self) -> str:
        """The unit that joins the chain in the next epoch, or ""."""
        after = self._chains[self._epoch] if self._epoch < len(self._chains) else ()
        return next((unit for unit in after if unit not in self._chain), "")

    def _activate(self) -> Outcome:
        assert self._sealed is not None
        witnesses = zip(*(self._sealed[unit] for unit in self._chain), strict=True)
        resolutions = tuple(resolution(states) for states in witnesses)
        self._sealed = None
        installed = self._to_all(Install(self._epoch, self._chain, resolutions))
        news = Layout(self._epoch, self._chain)
        told = tuple(Envelope("leader", client, news) for client in self._clients)
        return Outcome((*installed.sends, *told), (EpochActivated(self._epoch),))

    def _to_all(self, message: Seal | Install) -> Outcome:
        return Outcome(tuple(Envelope("leader", unit, message) for unit in self._chain))

    def canonical(self) -> str:
        sealed = None if self._sealed is None else sorted(self._sealed.items())
        return repr((self._epoch, sealed, self._rebuilt))

    def own(self) -> tuple[InternalAction, ...]:
        if self._sealed is not None or self._epoch == len(self._chains):
            return ()
        # Only what is closed is rebuilt: every offset is decided on the whole chain.
        return (
            (InternalAction(CLOSE, "close"),)
            if self._joining and not self._rebuilt
            else (InternalAction(SEAL),)
        )

    def facts(self) -> None:
        return None

    def is_idle(self) -> bool:
        return True


def resolution(places: tuple[Place, ...]) -> str:
    """Return the value for a head in doubt: a held value if any, else an offered one."""
    held = [place.held for place in places if place.held]
    unsettled = [place.value for place in places if place.unsettled]
    return next(iter((*held, *unsettled)), NOTHING)


class TokenGranter:
    """The leader of epoch 1, which keeps running unaware of its successor."""

    def __init__(self, chain: tuple[str, ...], offsets: int) -> None:
        self._chain = chain
        self._window_end = offsets
        self.next = 0
        self.answer: Grant | None = None
        """The Grant sent to the writer, until it is forgotten."""
        self.busy = False
        self.forgot = False

    def apply(self, event: Event) -> Outcome:
        if not isinstance(event, InternalAction):
            return self._answer()
        self.busy |= event.name == BUSY
        self.next += event.name == OTHER
        if event.name == FORGET:
            self.answer, self.forgot = None, True
        return Outcome()

    def _answer(self) -> Outcome:
        is_first = self.answer is None
        if self.answer is None:
            if self.next == self._window_end:
                return Outcome()
            self.answer = Grant(1, self.next, relayed=not self.busy and self.may_relay())
            self.next, self.busy = self.next + 1, False
        sends = [Envelope("granter", "writer", self.answer)]
        if self.sends_entry(is_first=is_first):
            # Sent on behalf of the client, to which the units reply.
            offset, (head, *later) = self.answer.offset, self._chain
            sends.append(Envelope("granter", head, Write(1, offset, "writer", fan_out=True)))
            sends += [Envelope("granter", unit, Offer(1, offset, "writer")) for unit in later]
        return Outcome(tuple(sends))

    def may_relay(self) -> bool:
        """Return True if no client was forgotten, so that an unknown request is certainly new."""
        return not self.forgot

    def sends_entry(self, *, is_first: bool) -> bool:
        """Return True if the entry is relayed with this reply: only ever with the first."""
        return is_first and self.answer is not None and self.answer.relayed

    def may_forget(self) -> bool:
        """Return True if the client may be forgotten, because its entry was not relayed."""
        return self.answer is not None and not self.answer.relayed

    def canonical(self) -> str:
        return repr((self.next, self.answer, self.busy, self.forgot))

    def own(self) -> tuple[InternalAction, ...]:
        moves = [InternalAction(BUSY, "busy")]
        if self.next < self._window_end:
            moves.append(InternalAction(OTHER, "other"))
        if self.may_forget():
            moves.append(InternalAction(FORGET, "forget"))
        return tuple(moves)

    def facts(self) -> None:
        return None

    def is_idle(self) -> bool:
        return True

"""The item-to-item model, which counts how often two items occur in one session. No I/O."""

import hashlib
from collections import Counter, defaultdict

from msgspec import Struct, json

from corfu import Position

from .shop import Event

WEIGHTS = {"views": 1, "clicks": 2, "purchases": 3}
"""Weight of each action. They are integers, so that sums do not depend on the order."""

TRAIL = 4
"""Number of a session's most recent items that are remembered."""

SHOWN = 6
"""Number of items that are recommended."""


class Update(Struct, frozen=True):
    """Model update from the event at `position`: its item co-occurred with the `others`."""

    position: Position
    event: Event
    others: tuple[int, ...]

    @property
    def trail(self) -> tuple[int, ...]:
        """The last items of the session, newest first."""
        return (self.event.item, *self.others)[:TRAIL]


def learn(last: Update | None, event: Event, position: Position) -> Update:
    """Return a shopper's next update. It is deterministic, so a replay can check it."""
    trail = last.trail if last and last.event.session == event.session else ()
    return Update(position, event, tuple(item for item in trail if item != event.item))


class Model:
    """The sum of all updates."""

    def __init__(self) -> None:
        self.together: defaultdict[int, Counter[int]] = defaultdict(Counter)
        self.popularity: Counter[int] = Counter()
        self.last: dict[int, Update] = {}  # by shopper
        self.events = self.newest_session = 0

    def add(self, update: Update) -> None:
        """Apply an update."""
        event = update.event
        self.last[event.shopper] = update
        self.events += 1
        self.newest_session = max(self.newest_session, event.session)
        weight = WEIGHTS[event.action]
        self.popularity[event.item] += weight
        for other in update.others:
            self.together[event.item][other] += weight
            self.together[other][event.item] += weight

    def popular(self) -> list[int]:
        """Return all known items, the most popular first."""
        return sorted(self.popularity, key=lambda item: (-self.popularity[item], item))

    def recommend(self, trail: tuple[int, ...]) -> list[int]:
        """Return the items that co-occur most with `trail`, weighting newer items more.

        Popularity breaks ties.
        """
        scores: defaultdict[int, float] = defaultdict(float)
        for age, item in enumerate(trail):
            row = self.together.get(item, Counter())
            total = row.total()
            for other, weight in row.items():
                scores[other] += 0.7**age * weight / total
        unseen = [item for item in self.popular() if item not in trail]
        return sorted(unseen, key=lambda item: -scores[item])[:SHOWN]

    def digest(self) -> str:
        """Return a fingerprint of everything that recommendations depend on."""
        rows = sorted((item, sorted(row.items())) for item, row in self.together.items())
        whole = rows, sorted(self.popularity.items()), sorted(self.last.items())
        return hashlib.sha256(json.encode(whole)).hexdigest()[:12]

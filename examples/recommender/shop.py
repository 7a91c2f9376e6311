"""A generated shop: its items, its shoppers' tastes, and their sessions, all from one seed."""

from itertools import product
from random import Random
from typing import Annotated, Literal

from msgspec import Meta, Struct

Action = Literal["views", "clicks", "purchases"]
ACTIONS: tuple[Action, ...] = ("views", "clicks", "purchases")
"""The shoppers' actions. Each has a stream of the same name."""

SHOPPERS = 3000
COLOURS = ("red", "orange", "gold", "green", "teal", "blue", "violet", "grey")
DEPARTMENTS = {
    "kitchen": ("mug", "pot", "glass", "teapot"),
    "outdoors": ("tent", "backpack", "bicycle", "compass"),
    "clothes": ("shirt", "trousers", "hat", "sock"),
    "home": ("lamp", "sofa", "clock", "vase"),
    "music": ("headphones", "speaker", "drum", "keyboard"),
}
ITEMS = len(COLOURS) * sum(map(len, DEPARTMENTS.values()))


class Item(Struct, frozen=True):
    """An item that is on sale from session number `since` onwards."""

    id: int
    department: str
    kind: str
    colour: str
    appeal: float
    since: int


class Event(Struct, frozen=True):
    """One action of a shopper on an item."""

    shopper: int
    session: int
    action: Action
    item: Annotated[int, Meta(ge=0, lt=ITEMS)]


class Shop:
    """Generates items and sessions. The same seed gives the same shop in every process."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.items: list[Item] = []
        rng = Random(seed)
        for department, kinds in DEPARTMENTS.items():
            for kind, colour in product(kinds, COLOURS):
                appeal = rng.lognormvariate(0, 0.8)  # a few bestsellers and a long tail
                since = rng.randrange(1, 6000) if rng.random() < 0.2 else 0
                self.items.append(Item(len(self.items), department, kind, colour, appeal, since))

    def on_sale(self, session: int) -> list[Item]:
        """Return the items that are on sale during this session."""
        return [item for item in self.items if item.since <= session]

    def session(self, number: int) -> list[Event]:
        """Return the events of one session, which favours one department and one colour."""
        shopper = 1 + number % SHOPPERS
        taste = Random(f"{self.seed} shopper {shopper}")
        colour, departments = taste.choice(COLOURS), taste.sample(list(DEPARTMENTS), 2)
        rng = Random(f"{self.seed} session {number}")
        department = rng.choice(departments)

        def preference(item: Item) -> float:
            return (
                item.appeal
                * (15 if item.department == department else 1)
                * (8 if item.colour == colour else 1)
                * (3 if is_new(item, number) else 1)
            )

        items = self.on_sale(number)
        seen = rng.choices(items, [preference(item) for item in items], k=rng.randint(2, 8))
        events = []
        for item in dict.fromkeys(seen):
            # Some views lead to a click, and some clicks to a purchase.
            [steps] = rng.choices((1, 2, 3), (5, 3, 2) if item.colour == colour else (16, 3, 1))
            events += [Event(shopper, number, action, item.id) for action in ACTIONS[:steps]]
        return events


def is_new(item: Item, session: int) -> bool:
    """Return True if the item went on sale shortly before this session."""
    return item.since > 0 and session - item.since < 600


def is_held_out(session: int) -> bool:
    """Return True if this session is kept out of the log, for evaluating the model."""
    return session % 10 == 9

"""examples/recommender: its generated shop, its model and its worker, without servers."""

import asyncio
import re
from pathlib import Path

import pytest
from msgspec import json

from corfu import Position
from corfu.tools.lab.sim.machine.disk import SimDisk
from examples.recommender.checks import quality, replay
from examples.recommender.model import Model, Update, learn
from examples.recommender.producer import append, produce
from examples.recommender.shop import ACTIONS, Event, Shop
from examples.recommender.worker import work
from tests.unit.corfu.fake_local_log import fake_log
from tests.unit.shop_events import events_of


def updates_of(events):
    last = {}
    for offset, event in enumerate(events):
        last[event.shopper] = learn(last.get(event.shopper), event, Position(offset, 0))
        yield last[event.shopper]


def model_of(updates):
    model = Model()
    for update in updates:
        model.add(update)
    return model


def test_shop_follows_its_seed_and_sells_new_items_once_they_are_there():
    shop = Shop(1)
    events = events_of(shop, 500)
    assert events == events_of(Shop(1), 500) != events_of(Shop(2), 500)
    assert {event.action for event in events} == set(ACTIONS)
    assert all(shop.items[event.item].since <= event.session for event in events)
    assert any(shop.items[event.item].since for event in events)


def test_model_pairs_items_of_one_shopper_and_session_only():
    events = [(1, 0, "views", 7), (2, 0, "views", 5), (1, 0, "purchases", 8), (1, 1, "views", 9)]
    model = model_of(updates_of(Event(*each) for each in events))
    assert model.together == {7: {8: 3}, 8: {7: 3}}
    assert model.recommend((8,)) == [7, 5, 9]


def test_model_is_the_same_when_shoppers_overtake():
    updates = list(updates_of(events_of(Shop(1), 100)))
    model = model_of(sorted(updates, key=lambda each: -each.event.shopper))
    assert model.digest() == model_of(updates).digest() != model_of(updates[1:]).digest()


@pytest.mark.more
def test_model_beats_most_popular_on_held_out_sessions():
    shop = Shop(1)
    hits = quality(shop, model_of(updates_of(events_of(shop, 3000))))
    views = [e for n in range(9, 3000, 10) for e in shop.session(n) if e.action == "views"]
    assert hits["guesses"] == len(views) - 300
    assert hits["model"] > 2 * hits["popular"] > 0
    assert hits["model"] > hits["department"]


async def test_records_that_are_not_events_are_skipped_also_after_a_restart():
    log, _ = fake_log(SimDisk())
    model, updates = Model(), log.stream("model").follow(0)
    async with log:
        for name in (*ACTIONS, "model"):
            await log.stream(name).create()
        for item in (7, 8):
            for data in (b"oops", b"\xff", None, b"{}", json.encode(Event(1, 0, "views", 999))):
                await log.stream("views").append(data, key="1")
            [position] = await append(log, [Event(1, 0, "views", item)])
            worker = asyncio.create_task(work(log, "worker"))
            while not (model.last and model.last[1].position == position):
                model.add(json.decode((await anext(updates)).data, type=Update))
            worker.cancel()
            await asyncio.wait((worker,))
        await produce(log, 1, Shop(1), history=0, rate=0)
        assert model.together == {7: {8: 1}, 8: {7: 1}}
        assert (await replay(log, model))["replayed"] == model.digest()


def test_tutorial_quotes_the_code_as_it_is():
    root = Path(__file__).parents[2]
    code = "".join(path.read_text() for path in root.glob("examples/recommender/*.py"))
    quoted = re.findall(r"```python\n(.*?)```", (root / "docs/start/tutorial.md").read_text(), re.S)
    assert quoted
    for snippet in quoted:
        assert " ".join(snippet.split()) in " ".join(code.split())

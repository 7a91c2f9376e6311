"""Checks of the live model: correctness by replaying the log, and recommendation quality."""

from collections import Counter

import corfu

from .model import SHOWN, TRAIL, Model, learn
from .producer import event_of
from .shop import ACTIONS, Shop, is_held_out


async def replay(log: corfu.Log, live: Model) -> dict[str, int | str]:
    """Rebuild the model from the first event, without the workers, and return both digests.

    The shop keeps running, so each shopper's events are replayed only as far as `live` has applied
    them. Later events are counted as `waiting`.
    """
    digest, reached = live.digest(), dict(live.last)
    model, waiting = Model(), 0
    async for record in log.scan(streams=ACTIONS):
        if (event := event_of(record)) is None:
            continue
        if event.shopper in reached and record.position <= reached[event.shopper].position:
            model.add(learn(model.last.get(event.shopper), event, record.position))
        else:
            waiting += 1
    return {"live": digest, "replayed": model.digest(), "events": model.events, "waiting": waiting}


def quality(shop: Shop, model: Model) -> dict[str, int]:
    """Predict each next item of the newest 300 held-out sessions in three ways; count hits."""
    hits = Counter(guesses=0, model=0, popular=0, department=0)
    ranking = model.popular()
    for session in filter(is_held_out, range(model.newest_session + 2)[-3000:]):
        first, *rest = (event.item for event in shop.session(session) if event.action == "views")
        trail: tuple[int, ...] = (first,)
        for viewed in rest:
            popular = [item for item in ranking if item not in trail]
            department = shop.items[trail[0]].department
            nearby = [item for item in popular if shop.items[item].department == department]
            hits["guesses"] += 1
            hits["model"] += viewed in model.recommend(trail)
            hits["popular"] += viewed in popular[:SHOWN]
            hits["department"] += viewed in nearby[:SHOWN]
            trail = (viewed, *trail)[:TRAIL]
    return hits

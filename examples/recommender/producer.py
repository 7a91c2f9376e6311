"""Producer process: appends the events of its subset of the simulated shoppers."""

import asyncio
from itertools import count

from msgspec import json

import corfu

from .shop import Event, Shop, is_held_out

PRODUCERS = 3


async def append(log: corfu.Log, events: list[Event]) -> list[corfu.Position]:
    """Append events to their streams atomically. The key keeps each shopper's in order."""
    records = [
        log.stream(event.action).record(json.encode(event), key=b"%d" % event.shopper)
        for event in events
    ]
    return await log.append_many(records)


def event_of(record: corfu.StreamRecord) -> Event:
    """Decode the event in a record written by `append`."""
    return json.decode(record.data or b"", type=Event)


async def produce(log: corfu.Log, number: int, shop: Shop, history: int, rate: float) -> None:
    """Append this producer's part of `history` sessions, then of `rate` events per second."""
    earlier = {event_of(record).session async for record in log.stream("views").scan()}

    def is_due(session: int) -> bool:
        mine = session % PRODUCERS == number - 1
        return mine and session not in earlier and not is_held_out(session)

    past = list(filter(is_due, range(history)))
    for first in range(0, len(past), 100):  # concurrent appends are batched into entries
        await asyncio.gather(*(append(log, shop.session(n)) for n in past[first : first + 100]))
    if rate:
        for session in filter(is_due, count(history)):
            for event in shop.session(session):
                await append(log, [event])
                await asyncio.sleep(PRODUCERS / rate)

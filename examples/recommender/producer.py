"""Producer process: appends the events of its subset of the simulated shoppers."""

import asyncio
import logging
from itertools import count

from msgspec import DecodeError, json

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


def event_of(record: corfu.StreamRecord) -> Event | None:
    """Decode a record written by `append`. Return None for any other, which all readers skip."""
    try:
        event = json.decode(record.data or b"", type=Event)
    except (DecodeError, UnicodeDecodeError):
        logging.getLogger(record.stream).warning("record %s is not an event", record.position)
        return None
    return event if record.key == b"%d" % event.shopper else None


async def produce(log: corfu.Log, number: int, shop: Shop, history: int, rate: float) -> None:
    """Append this producer's part of `history` sessions, then of `rate` events per second."""
    views = log.stream("views").scan()
    earlier = {event.session async for record in views if (event := event_of(record))}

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

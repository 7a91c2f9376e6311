"""Worker process: turns the events of its assigned shoppers into model updates."""

import logging

from msgspec import json

import corfu

from .model import Update, learn
from .producer import event_of
from .shop import ACTIONS

WORKERS = 4


async def work(log: corfu.Log, name: str) -> None:
    """Consume events as a member of the group `recommender` until cancelled."""
    model = log.stream("model")
    last: dict[int, dict[bytes | None, Update]] = {}  # by slot and shopper

    def update_of(record: corfu.StreamRecord) -> Update | None:
        if (event := event_of(record)) is None:
            return None
        return learn(last[record.slot].get(record.key), event, record.position)

    async def handle(record: corfu.StreamRecord) -> None:
        if (update := update_of(record)) is None:
            logging.getLogger(name).warning("record %s is not an event: skipped", record.position)
            return
        await model.append(json.encode(update), key=record.key, headers={"worker": name.encode()})
        last[record.slot][record.key] = update  # after the append, which may fail and be retried

    async def rebalance(gained: frozenset[int], lost: frozenset[int]) -> None:
        for slot in lost:
            last.pop(slot, None)
        if gained:
            cursors = {slot: member.cursor(slot) for slot in gained}
            last.update({slot: {} for slot in gained})
            async for record in log.scan(end=max(cursors.values()), streams=ACTIONS):
                is_done = record.slot in gained and record.position < cursors[record.slot]
                if is_done and (update := update_of(record)):
                    last[record.slot][record.key] = update

    async with log.group("recommender", streams=ACTIONS, name=name, on_slots=rebalance) as member:
        await member.run(handle, parallel=64, tries=5)

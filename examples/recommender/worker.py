"""Worker process: turns the events of its assigned shoppers into model updates."""

from msgspec import json

import corfu

from .model import Update, learn
from .producer import event_of
from .shop import ACTIONS

WORKERS = 4


async def work(log: corfu.Log, name: str) -> None:
    """Process events exactly once, as a member of the group `recommender`, until cancelled."""
    shoppers = log.table("shoppers")  # each shopper's last update

    async def handle(tx: corfu.Transaction, records: list[corfu.StreamRecord]) -> None:
        keys = [record.key or b"" for record in records]
        rows = dict(zip(keys, await tx.get_many(shoppers, keys, b"null"), strict=True))
        for key, record in zip(keys, records, strict=True):
            if event := event_of(record):
                last = json.decode(rows[key], type=Update | None)
                rows[key] = update = json.encode(learn(last, event, record.position))
                tx.put(shoppers, key, update)
                tx.append("model", update, key=key, headers={"worker": name})

    async with log.group("recommender", streams=ACTIONS, name=name) as member:
        await member.process_batches(handle)

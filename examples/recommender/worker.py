"""Worker process: turns the events of its assigned shoppers into model updates."""

import logging

from msgspec import json

import corfu

from .model import Update, learn
from .producer import event_of
from .shop import ACTIONS

WORKERS = 4


async def work(log: corfu.Log, name: str) -> None:
    """Process events exactly once, as a member of the group `recommender`, until cancelled."""
    shoppers = log.table("shoppers")  # each shopper's last update

    async def handle(tx: corfu.Transaction, record: corfu.StreamRecord) -> None:
        if (event := event_of(record)) is None:
            logging.getLogger(name).warning("record %s is not an event: skipped", record.position)
            return
        key = str(event.shopper)
        row = await tx.get(shoppers, key)
        last = None if row is None else json.decode(row, type=Update)
        update = json.encode(learn(last, event, record.position))
        tx.put(shoppers, key, update)
        tx.append("model", update, key=key, headers={"worker": name})

    async with log.group("recommender", streams=ACTIONS, name=name) as member:
        await member.process(handle)

"""An event-sourced order service, which docs/python/event-sourcing.md explains."""

import asyncio
from typing import Literal

from msgspec import Struct, json

import corfu


class Event(Struct, frozen=True, omit_defaults=True):
    """A change of one order. `command` is an id that the caller repeats in each retry."""

    kind: Literal["placed", "paid", "erased"]
    command: str = ""
    cents: int = 0
    address: str = ""


def decode(record: corfu.StreamRecord) -> Event:
    """Return the event in a record."""
    return json.decode(record.data or b"", type=Event)


def is_allowed(history: list[Event], event: Event) -> bool:
    """Return True if an event may follow a history: an order is placed, and then paid in full."""
    if not history:
        return event.kind == "placed"
    last = history[-1]
    return (last.kind, event.kind) == ("placed", "paid") and event.cents == last.cents


class Orders:
    """The service. Its state is in the log, so any number of processes can run it."""

    def __init__(self, log: corfu.Log) -> None:
        self.log = log
        self.events = log.stream("order-events")

    async def open(self) -> None:
        """Create the stream, and exempt it from the log's retention."""
        await self.events.create()
        await self.events.retain(forever=True)

    async def execute(self, order: str, event: Event) -> bool:
        """Return True if this call or an earlier one has appended the event; False if refused."""

        async def decide(tx: corfu.Transaction) -> bool:
            history = list(map(decode, await tx.scan(self.events, key=order)))
            if not is_allowed(history, event):
                return event in history
            tx.append(self.events, json.encode(event), key=order)
            if event.kind == "paid":
                tx.append("shipments", order)
            return True

        return await self.log.transact(decide)

    async def erase(self, order: str) -> None:
        """Replace an order's history with one event, after which all commands are refused."""
        last = await self.events.append(json.encode(Event("erased")), key=order)
        await self.events.erase_key(order, before=last.offset, timeout=600)

    async def project(self, name: str, idle_timeout: float | None = None) -> None:
        """Keep each order's unpaid cents in the table `name`. A new name rebuilds the table."""
        unpaid = self.log.table(name)

        async def apply(tx: corfu.Transaction, record: corfu.StreamRecord) -> None:
            order, event = record.key or b"", decode(record)
            if event.kind == "erased":
                tx.delete(unpaid, order)
            else:
                change = event.cents if event.kind == "placed" else -event.cents
                tx.put(unpaid, order, str(int(await tx.get(unpaid, order, b"0")) + change))

        group = self.log.group(name, streams=[self.events.name], idle_timeout=idle_timeout)
        async with group as member:
            await member.process(apply)


async def main() -> None:
    """Pay an order, retry that command, and try to pay again."""
    async with corfu.connect() as log:
        orders = Orders(log)
        await orders.open()
        await orders.execute("order-1", Event("placed", "cart-1", 250, "1 Main St"))
        for command in ("payment-1", "payment-1", "payment-2"):
            print(command, await orders.execute("order-1", Event("paid", command, 250)))


if __name__ == "__main__":
    asyncio.run(main())

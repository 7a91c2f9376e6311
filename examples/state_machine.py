"""A replicated counter with an elected leader, which docs/python/state-machines.md explains."""

import asyncio
from contextlib import suppress
from uuid import uuid4

from msgspec import Struct, json

import corfu


class State(Struct, frozen=True):
    """The result of all commands below the log offset `offset`."""

    offset: int = 0
    term: int = 0
    leader: str = ""
    total: int = 0


class Replica:
    """One copy of the state. Every replica serves reads, and only the leader adds to the total."""

    def __init__(self, log: corfu.Log) -> None:
        self.log, self.id, self.state = log, uuid4().hex, State()
        self.commands, self.snapshots = log.stream("commands"), log.table("snapshots")

    async def open(self) -> None:
        """Create the stream and the first snapshot, unless they exist."""
        await self.commands.create()
        await self.commands.retain(forever=True)
        await self.log.transact(self._store, State(offset=await self.log.tail()))

    def apply(self, state: State, record: corfu.StreamRecord) -> State:
        """Return the state after a command. Elections and heartbeats add 0."""
        term, leader, amount = json.decode(record.data or b"")
        return State(record.position.offset + 1, term, leader, state.total + amount)

    async def read(self) -> State:
        """Apply the commands up to the log's tail, which makes the result linearizable."""
        state = self.state
        try:
            async for record in self.commands.scan(state.offset):
                self.state = state = self.apply(state, record)
        except corfu.TrimmedError:
            self.state = json.decode(await self.snapshots.get("state", b""), type=State)
            if self.state.offset <= state.offset:
                raise
            return await self.read()
        return state

    async def propose(self, state: State, term: int, amount: int) -> bool:
        """Append a command unless another has followed `state`. This fences a former leader."""
        with suppress(corfu.ChangedError):
            command = json.encode((term, self.id, amount))
            await self.commands.append(command, unchanged_since=state.offset)
            return True
        return False

    async def add(self, amount: int) -> int | None:
        """Add to the total and return it, or return None if this replica is not the leader."""
        while (state := await self.read()).leader == self.id:
            if await self.propose(state, state.term, amount):
                return state.total + amount
        return None

    async def tick(self, election_timeout: float = 3.0) -> None:
        """Wait. If no command was appended meanwhile, send a heartbeat or start the next term."""
        state = await self.read()
        is_leader = state.leader == self.id
        await asyncio.sleep(election_timeout / 4 if is_leader else election_timeout)
        await self.propose(state, state.term if is_leader else state.term + 1, 0)

    async def snapshot(self) -> None:
        """Store the state, and then delete the commands that it includes."""
        await self.log.transact(self._store, state := await self.read())
        await self.commands.trim(state.offset, force=True, timeout=120)

    async def _store(self, tx: corfu.Transaction, state: State) -> None:
        old = await tx.get(self.snapshots, "state")
        if old is None or (state.term and json.decode(old, type=State).offset < state.offset):
            tx.put(self.snapshots, "state", json.encode(state))


async def main() -> None:
    """Run a replica. The leader counts, and takes a snapshot at every hundred."""
    async with corfu.connect() as log:
        await (replica := Replica(log)).open()
        while True:
            with suppress(corfu.AppendError, corfu.UnavailableError):  # Continue after an outage.
                await replica.tick()
                if (total := await replica.add(1)) and total % 100 == 0:
                    await replica.snapshot()
                print("leader" if total else "follower", await replica.read(), flush=True)


if __name__ == "__main__":
    asyncio.run(main())

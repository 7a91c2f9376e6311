"""Measures the write latency of running storage units, to compare full and empty ones."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from statistics import median
from typing import TypeVar

from corfu.messages import (
    Installed,
    Message,
    Probed,
    Sealed,
    Write,
    Written,
)
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import client_driver
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import (
    Address,
    EntryId,
    Epoch,
    Offset,
)

from .jobs.standalone_unit import StandaloneUnit

_ANSWER_S_MAX = 30.0
_WRITES_PER_TURN = 50
"""Number of consecutive writes to one unit before switching to the next unit."""

_NEXT_EPOCH = Epoch(2)

_Reply = TypeVar("_Reply", Probed, Sealed, Installed, Written)


def median_write_latencies(
    units: Sequence[tuple[Address, StandaloneUnit]], entry_bytes: int, writes: int
) -> list[float]:
    """Return the median write latency of each unit, in microseconds.

    The units are measured alternately, so that other load on the machine affects them equally.

    Args:
        units: The address of each server process, and the standalone unit that filled its folder.
        entry_bytes: Size of each entry.
        writes: Number of serial writes to each unit.

    Raises:
        CommandError: A unit refused a request or did not respond.
    """
    return asyncio.run(_median_write_latencies(units, entry_bytes, writes))


async def _median_write_latencies(
    units: Sequence[tuple[Address, StandaloneUnit]], entry_bytes: int, writes: int
) -> list[float]:
    entry = os.urandom(entry_bytes)
    async with contextlib.AsyncExitStack() as stack:
        writers: list[_Writer] = []
        for address, standalone in units:
            driver = await stack.enter_async_context(
                client_driver((address,), standalone.identity.cluster)
            )
            writers.append(_Writer(driver, address, standalone))
        for writer in writers:
            await writer.begin()
        # The first round is a warm-up.
        for turn in range(1 + -(-writes // _WRITES_PER_TURN)):
            for writer in writers:
                taken = [await writer.write(entry) for _ in range(_WRITES_PER_TURN)]
                if turn:
                    writer.latencies += taken
        return [median(writer.latencies) * 1e6 for writer in writers]


class _Writer:
    """Acts as both the sequencer and the only client of one unit's server process."""

    def __init__(self, driver: Driver, address: Address, standalone: StandaloneUnit) -> None:
        self._driver = driver
        self._address = address
        self._standalone = standalone
        self._next_offsets = self._offsets()
        self.latencies: list[float] = []

    async def begin(self) -> None:
        """Move the unit to the epoch after the one in which its folder was filled."""
        driver, standalone = self._driver, self._standalone
        probed = await self._ask(standalone.probe(driver.new_request()), Probed)
        seal, install = standalone.epoch_messages(_NEXT_EPOCH, probed.session, driver.new_request)
        await self._ask(seal, Sealed)
        await self._ask(install, Installed)

    async def write(self, entry: bytes) -> float:
        """Write one entry, and return the seconds until it was acknowledged as durable."""
        offset = next(self._next_offsets)
        entry_id = EntryId((offset + 1).to_bytes(16, "big"))
        window_end = self._standalone.window_after(offset)
        request = self._driver.new_request()
        started = time.perf_counter()
        await self._ask(Write(request, _NEXT_EPOCH, offset, entry_id, window_end, entry), Written)
        return time.perf_counter() - started

    async def _ask(self, message: Message, wanted: type[_Reply]) -> _Reply:
        try:
            reply = await self._driver.ask(self._address, message, _ANSWER_S_MAX)
        except UnansweredError as error:
            raise CommandError(f"the unit did not respond: {error}", Status.LOCAL) from error
        if not isinstance(reply, wanted):
            raise CommandError(f"the unit refused {type(message).__name__}: {reply}", Status.LOCAL)
        return reply

    def _offsets(self) -> Iterator[Offset]:
        offset = self._standalone.next_offset
        while True:
            yield offset
            offset = Offset(offset + self._standalone.chains)

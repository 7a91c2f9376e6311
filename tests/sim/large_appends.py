"""Test helpers: runs a test of large appends in a simulated cluster."""

from __future__ import annotations

import random

from corfu.client.settings import ClientSettings
from corfu.formats.value import Value
from corfu.types import State
from tests.sim.filtered_reads import run

KEY = random.Random(1).randbytes(70_000)
"""A key that does not fit in the labels of one entry: the cheapest way to a large append."""


def run_large(steps, settings=None, **options):
    client = ClientSettings(**{"part_bytes": 20_000, **(settings or {})})
    run(steps, **{"client": client, "datagram_bytes_max": 32 << 10, "chains": 1, **options})


def lose_offset(log, offset):
    """Make the units' replies to one client's Reads report an offset as LOST."""
    chains = log.internals.backend.reader.chains
    read = chains.read

    async def read_with_loss(*arguments, **options):
        found, reached = await read(*arguments, **options)
        if offset in found.values:
            found.values[offset] = Value(offset, State.LOST)
        return found, reached

    chains.read = read_with_loss

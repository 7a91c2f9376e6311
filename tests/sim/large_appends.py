"""Test helpers: runs a test of large appends in a simulated cluster."""

from __future__ import annotations

import random

from corfu.client.settings import ClientSettings
from tests.sim.filtered_reads import run

KEY = random.Random(1).randbytes(70_000)
"""A key that does not fit in the labels of one entry: the cheapest way to a large append."""


def run_large(steps, settings=None, **options):
    client = ClientSettings(**{"large": True, "part_bytes": 20_000, **(settings or {})})
    run(steps, **{"client": client, "datagram_bytes_max": 32 << 10, "chains": 1, **options})

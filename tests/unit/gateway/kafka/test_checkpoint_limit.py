"""A writer key suffices to store a checkpoint, so its parts have a limit."""

import tracemalloc
import zlib

import pytest

from corfu.errors import ConflictError
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.checkpoints import read_checkpoint
from corfu.types import State


async def test_part_that_expands_beyond_the_limit_is_refused_before_it_is_decompressed():
    record = (-1).to_bytes(8, signed=True) + zlib.compress(bytes(32 << 20), 1)

    async def read(offset):
        return Value(offset, State.DATA, [record])

    tracemalloc.start()
    try:
        with pytest.raises(ConflictError, match="expands beyond"):
            await read_checkpoint(read, 7)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()

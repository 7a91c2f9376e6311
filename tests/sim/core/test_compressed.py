"""Simulations with faults in which clients compress their entries."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.formats import compression
from corfu.formats.compression import CodecName, Compression
from corfu.tools.lab.sim.draw import draw
from corfu.tools.lab.sim.seed import simulate
from tests.size import sized

pytestmark = pytest.mark.sized


@pytest.mark.parametrize("seed", range(sized(1, 1, 3)))
@pytest.mark.parametrize("codec", ["zstd", "lz4"])
@pytest.mark.more
def test_simulate_seeds_with_compression_break_no_rule(
    seed: int, codec: CodecName, monkeypatch: pytest.MonkeyPatch
) -> None:
    packed: Counter[bool] = Counter()
    encode = compression._Compressor._compress_records

    def counting(*arguments) -> bytes:
        data = encode(*arguments)
        packed[data[1] != 0] += 1
        return data

    monkeypatch.setattr(compression._Compressor, "_compress_records", counting)
    options = draw(seed)
    client = structs.replace(options.client, compression=Compression(codec, bytes_min=0))
    options = replace(options, client=client, seconds=2.5, clients=2, entry_bytes_target=400)
    assert simulate(seed, options).problem is None
    assert packed[True] > 3

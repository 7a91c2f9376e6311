"""Where `corfu read --last` begins."""

from __future__ import annotations

from pathlib import Path

import pytest

import corfu
from corfu.tools.cli.reading import last_place


@pytest.mark.more
@pytest.mark.parametrize("trimmed", [0, 50, 80, 97])
@pytest.mark.parametrize("count", [0, 10, 90])
async def test_last_records_are_found_however_much_is_trimmed(
    tmp_path: Path, trimmed: int, count: int
) -> None:
    async with corfu.local(tmp_path / "log") as log:
        places = [await log.append(b"%d" % number) for number in range(100)]
        await log.trim(trimmed)
        start = await last_place(log, count, "raise")
        found = [record.position async for record in log.scan(start)]
        assert found == places[max(trimmed, 100 - count) :]

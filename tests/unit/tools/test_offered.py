"""What programs and people have started or imported from `corfu.tools` since release 0.1."""

from __future__ import annotations

import subprocess
import sys

import pytest

OFFERED = {
    "check": ("check",),
    "compression_bench": ("main",),
    "history": ("HistoryFormatError", "decode_history", "encode_history", "encode_operation"),
    "operations": (
        *("Append", "Fill", "FinalLog", "Mark", "Operation", "Outcome"),
        *("Place", "Read", "Scan", "Seen", "Stamps", "Tail", "Trim"),
    ),
}


@pytest.mark.more
@pytest.mark.parametrize("module", OFFERED)
def test_names_are_importable_from_where_they_were(module):
    names = ", ".join(OFFERED[module])
    subprocess.run(
        [sys.executable, "-c", f"from corfu.tools.{module} import {names}"], check=True, timeout=60
    )


def test_checker_takes_a_history_as_its_page_shows():
    from corfu.tools.check import check
    from corfu.tools.operations import Append, FinalLog, Read

    history = [
        Append(1.0, 1.2, "client 1", records=("a",), places=((0, 0),)),
        Read(1.3, 1.4, "client 2", offset=0, seen=("a",)),
    ]
    assert check(history, FinalLog({0: ("a",)}, tail=1)) == []
    assert check(history, FinalLog({0: ("b",)}, tail=1)) != []

"""Messages and confirmation prompt of `corfu trim`."""

from __future__ import annotations

import io
import time

import pytest
from msgspec.structs import replace

from corfu.client.log_client import Prefix
from corfu.errors import UsageError
from corfu.messages import TrimReached
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.lifecycle.trim import as_json, confirm, planned
from corfu.tools.cli.reports.trim_text import plan_sentence, prefix_sentence, reached_sentence
from corfu.types import NO_INCARNATION, Epoch, Offset, RequestId
from tests.unit.tools.statuses import HEALTHY

REACHED = TrimReached(
    RequestId(NO_INCARNATION, 1),
    Epoch(1),
    Offset(1000),
    Offset(10),
    3,
    3 << 25,
    6,
    at_least=False,
)


def test_result_reports_files_bytes_and_units() -> None:
    assert reached_sentence(REACHED) == (
        "trimmed below 1,000: freed 3 journal files (96.0 MiB) on 6 units"
    )
    one = replace(REACHED, freed_files=1, freed_bytes=1 << 25, units=1, at_least=True)
    assert reached_sentence(one) == (
        "trimmed below 1,000: freed at least 1 journal file (32.0 MiB) on 1 unit"
    )
    assert as_json(REACHED)["freed_bytes"] == 3 << 25


def test_plan_above_the_tail_is_refused_and_never_goes_back() -> None:
    status = replace(HEALTHY[0], trim_mark=Offset(50), tail=Offset(120))
    assert planned(status, Offset(100)) == (50, 100)
    assert planned(status, Offset(120)) == (50, 120)
    with pytest.raises(UsageError, match=r"offset 121 is above the tail.* trim to 120\)"):
        planned(status, Offset(121))
    assert planned(status, Offset(7)) == (50, 50)
    assert plan_sentence(*planned(status, Offset(100))) == (
        "would trim below 100 (now below 50): 50 offsets, holes and junk included"
    )
    assert plan_sentence(Offset(50), Offset(50)) == (
        "would change nothing: trimmed below 50 already"
    )


def test_plan_needs_a_leader() -> None:
    with pytest.raises(CommandError, match="no leader answers"):
        planned(replace(HEALTHY[0], tail=None), Offset(1))


PREFIX = Prefix(Offset(0), Offset(4741), (1_700_000_000_000_000, 1_700_003_600_900_000), 6)


def test_prompt_shows_entry_count_time_range_and_unit_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    assert prefix_sentence(PREFIX) == (
        "This permanently deletes: up to 4,741 entries (0 to 4740), "
        "appended 2023-11-14T22:13:20.000+00:00 to 2023-11-14T23:13:20.900+00:00, on 6 units."
    )
    one = Prefix(Offset(7), Offset(8), None, 1)
    assert prefix_sentence(one) == "This permanently deletes: the entry at 7, on 1 unit."


@pytest.mark.parametrize(
    ("typed", "proceeds"), [("y", True), ("Yes", True), ("", False), ("n", False)]
)
def test_trim_proceeds_only_after_a_yes(
    typed: str, proceeds: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{typed}\n"))
    if proceeds:
        confirm(PREFIX)
    else:
        with pytest.raises(CommandError, match="nothing was trimmed"):
            confirm(PREFIX)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "up to 4,741 entries" in captured.err


def test_trim_that_deletes_nothing_asks_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    confirm(Prefix(Offset(9), Offset(9), None, 0))
    assert capsys.readouterr().err == ""

"""`corfu top`: rates between two snapshots, and key handling."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest
from msgspec import structs
from rich.console import Console

from corfu.health.checks import assess
from corfu.health.problems import Problem, ProblemCode
from corfu.tools.cli.cluster.top import View, Viewport, keys_of, screen
from corfu.tools.cli.reports.snapshot_json import entries_rate, snapshot_json
from corfu.types import Epoch
from tests.unit.tools.cli.cluster.snapshots import server, shown, snapshot_at
from tests.unit.tools.statuses import ASKED, HEALTHY


def test_rates_are_counter_deltas_between_two_snapshots() -> None:
    before = snapshot_at(10.0, 100, {"bytes_out": 0, "dropped_late": 1, "retransmits": 5})
    counts = {"bytes_out": 8_000_000, "dropped_late": 5, "dropped_kind": 2, "retransmits": 25}
    text = shown(before, snapshot_at(12.0, 300, counts), "servers")
    assert "appends: 100 entries/s, p99 1.5 ms; tail 300, 3 open" in text
    assert "4.0 MB/s" in text
    assert "10 retransmits/s, 3 drops/s" in text
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("counts", [None, {"commits": 1}])
def test_unresponsive_or_restarted_server_has_no_rate(
    counts: Mapping[str, int] | None,
) -> None:
    known, changed = snapshot_at(1, 5, {"commits": 7}), snapshot_at(2, 5, counts)
    assert snapshot_json([known, changed])["servers"][0]["commits_s"] is None
    assert snapshot_json([snapshot_at(0, 5, None), known])["servers"][0]["commits_s"] is None


def test_median_write_latency_comes_from_the_leader() -> None:
    snapshot = snapshot_at(2.0, 300, {"write_p50_us": 800})
    assert "p99 1.5 ms" in shown(snapshot, snapshot)
    leader = assess(ASKED, HEALTHY).leader_address
    assert leader is not None
    snapshot = replace(snapshot, servers=(replace(snapshot.servers[0], address=leader),))
    assert "p50 0.8, p99 1.5 ms" in shown(snapshot, snapshot)


def test_appends_are_shown_as_unavailable_without_a_leader() -> None:
    assert "appends: unavailable" in shown(snapshot_at(1, 5, {}), snapshot_at(2, None, {}))


def test_rate_across_a_new_epoch_is_unknown() -> None:
    # A new epoch starts after the old reserved window, so the tail jumps.
    before, after = snapshot_at(10.0, 100, {}), snapshot_at(11.0, 2048, {})
    assert after.tail is not None
    after = replace(after, tail=structs.replace(after.tail, epoch=Epoch(5)))
    assert entries_rate(before, after) is None
    assert "appends: unknown entries/s" in shown(before, after)


def test_server_that_answers_has_a_median_and_a_p99() -> None:
    snapshots = [
        replace(snapshot_at(at, 5, {}), servers=(replace(server({}), answer_s=at / 1000),))
        for at in range(1, 101)
    ]
    (found,) = snapshot_json(snapshots)["servers"]
    assert (found["median_ms"], found["p99_ms"]) == pytest.approx((51, 100))
    assert snapshot_json([snapshot_at(1, 5, None)])["servers"][0]["median_ms"] is None


def test_problems_are_a_line_each_and_the_keys_p_j_k_show_the_rest() -> None:
    snapshot = snapshot_at(1.0, 300, {})
    problem = Problem(ProblemCode.UNIT_DOWN, "unit 9", "unit 9 " + "is silent " * 20)
    snapshot = replace(snapshot, findings=(problem,) * 40)
    assert len(shown(snapshot, snapshot).splitlines()) == 3 + 40
    assert len(shown(snapshot, snapshot, "problems").splitlines()) == 3 + 3 * 40

    view, console = View(), Console(width=80, height=20)

    def first_line() -> str:
        with console.capture() as captured:
            console.print(Viewport(screen([snapshot], view), view), height=20)
        lines = captured.get().splitlines()
        assert len(lines) == 20
        return lines[0]

    assert first_line().startswith("epoch 4")
    for _ in range(100):
        view.press("j")
    assert first_line().startswith("unit 9")
    # Scrolling stops at the last line, so a few presses return to the top.
    for _ in range(10):
        view.press("k")
    assert first_line().startswith("epoch 4")


@pytest.mark.parametrize(
    ("typed", "keys"), [("sj", "sj"), ("\x1b", "\x1b"), ("\x1b[A", "k"), ("\x1b[C", "")]
)
def test_arrow_keys_are_not_mistaken_for_escape(typed: str, keys: str) -> None:
    assert keys_of(typed) == keys


def test_keys_toggle_sections_pause_and_quit() -> None:
    view = View()
    for key in "gcs x":
        view.press(key)
    assert (view.sections, view.paused, view.quit) == ({"servers"}, True, False)
    view.press("q")
    assert view.quit


def test_old_snapshot_is_not_shown_as_healthy_after_a_failed_poll():
    old = snapshot_at(1.0, 300, {})
    assert "leads: healthy" in shown(old, old)
    assert "leads: out of date" in shown(old, old, error="no replica answers")

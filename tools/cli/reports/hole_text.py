"""Holes and their ages as text. No I/O."""

from __future__ import annotations

from corfu.admin.hole_search import Age, HoleRun
from corfu.tools.cli.common.tables import offset_range_text


def age_text(age: Age) -> str:
    """Format an age for display."""
    seconds = age.ms / 1000
    text = f"{seconds:.1f} s" if seconds < 600 else f"{seconds / 60:,.0f} min"
    return f"at least {text}" if age.at_least else text


def hole_text(run: HoleRun) -> str:
    """Describe in one line which offsets are incomplete and what they wait for."""
    which = offset_range_text(run.start, run.end)
    if run.count > 1:
        which += f" of chain {run.chain}"
    waits = run.diagnosis.waits_for
    what = "its writer, or a fill" if waits is None else f"unit {waits}"
    return f"{which}: {run.diagnosis.state.value} for {age_text(run.age)}, waits for {what}"

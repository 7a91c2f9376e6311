"""Statistics from the tests with faulty networks and disks, for the pytest summary."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corfu.tools.lab.history.operations import Append, Operation, Outcome


class Figures:
    """The figures of one test."""

    def __init__(self, record: Callable[[str, object], None]) -> None:
        """Wrap `record`, which takes a name and a value like pytest's `record_property`."""
        self._record = record

    def add(self, history: Sequence[Operation], **counted: int) -> None:
        """Record the clients' operation count, and the faults that were injected meanwhile."""
        appends = [each for each in history if isinstance(each, Append)]
        acknowledged = sum(len(each.places) for each in appends if each.outcome is Outcome.APPENDED)
        self.note(operations=len(history), acknowledged=acknowledged, **counted)

    def note(self, **counted: int) -> None:
        """Record named statistics."""
        text = ", ".join(f"{name.replace('_', ' ')} {value:,}" for name, value in counted.items())
        self._record("figures", text)

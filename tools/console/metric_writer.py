"""The Prometheus text format. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

from corfu.text.escaping import escape_label

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

T = TypeVar("T")

Labels = Mapping[str, object]


class MetricWriter:
    """Collects metrics, whose names get the prefix `corfu_`. An unknown value has no sample."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, name: str, help_text: str, value: float | None) -> None:
        """Add a metric without labels."""
        self.family(name, help_text, [({}, value)])

    def over(
        self, items: Iterable[T], labels: Callable[[T], Labels]
    ) -> Callable[[str, str, Callable[[T], float | None]], None]:
        """Return a function that adds a metric with a sample for each item."""
        labelled = [(labels(each), each) for each in items]
        return lambda name, text, value: self.family(
            name, text, ((n, value(e)) for n, e in labelled)
        )

    def family(
        self,
        name: str,
        help_text: str,
        samples: Iterable[tuple[Labels, float | None]],
        kind: str = "gauge",
    ) -> None:
        """Add a metric. It is a counter if its name ends with `_total`."""
        kind = "counter" if name.endswith("_total") else kind
        self.lines += [f"# HELP corfu_{name} {help_text}", f"# TYPE corfu_{name} {kind}"]
        for labels, value in samples:
            self.sample(name, labels, value)

    def sample(self, name: str, labels: Labels, value: float | None) -> None:
        """Add a sample to the last metric."""
        inside = ",".join(f'{key}="{escape_label(str(text))}"' for key, text in labels.items())
        if value is not None:
            self.lines.append(f"corfu_{name}{f'{{{inside}}}' if inside else ''} {value:.17g}")

    def __str__(self) -> str:
        """Return the text of all metrics."""
        return "\n".join(self.lines) + "\n"

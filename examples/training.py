"""Trains a model from the history of a stream, and then keeps it current by following the stream.

The model predicts the duration of a delivery from its distance. Each record of the stream
`deliveries` is a line of text with both, such as `3.2,18.5`. With the extra `arrow` installed, and
CORFU_CLUSTER set as `corfu dev` prints it:

    python examples/training.py produce &
    python examples/training.py train
"""

from __future__ import annotations

import random
import time
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass

import click
import pyarrow as pa
import pyarrow.compute as pc

import corfu.sync

STREAM = "deliveries"

_NUMBER = r"\d{1,9}(?:\.\d{1,9})?"
_DELIVERY = rf"^(?P<km>{_NUMBER}),(?P<minutes>{_NUMBER})$"


@dataclass
class Model:
    """A least-squares line, stored as sums so that it can learn one batch at a time."""

    count: int = 0
    skipped: int = 0
    km: float = 0.0
    minutes: float = 0.0
    km_squared: float = 0.0
    km_times_minutes: float = 0.0

    def learn(self, batch: pa.RecordBatch) -> None:
        """Add the deliveries of a batch, and count the records that are not deliveries."""
        valid = pc.extract_regex(batch["data"], _DELIVERY).drop_null()
        self.count += len(valid)
        self.skipped += len(batch) - len(valid)
        km, minutes = (column.cast(pa.float64()) for column in valid.flatten())
        self.km += _total(km)
        self.minutes += _total(minutes)
        self.km_squared += _total(pc.multiply(km, km))
        self.km_times_minutes += _total(pc.multiply(km, minutes))

    def predict(self, km: float) -> float | None:
        """Return the expected minutes, or None until two different distances are known."""
        variance = self.count * self.km_squared - self.km**2
        if variance <= 1e-9 * self.km**2:
            return None
        slope = (self.count * self.km_times_minutes - self.km * self.minutes) / variance
        return (self.minutes - slope * self.km) / self.count + slope * km


def _total(values: pa.Array) -> float:
    return float(pc.sum(values, min_count=0).as_py())


def train(log: corfu.sync.SyncLog) -> Generator[Model, None, None]:
    """Yield the model once it has learned the history, and again after each new batch."""
    deliveries, model = log.stream(STREAM), Model()
    deliveries.create()
    history = deliveries.scan_arrow()
    for batch in history:
        model.learn(batch)
    yield model
    # The scan stops before `end` and following starts at it, so each record is learned exactly
    # once. Following from LATEST would miss the records that were appended during the training.
    with closing(deliveries.follow_arrow(history.end)) as batches:
        for batch in batches:
            model.learn(batch)
            yield model


def _delivery() -> bytes:
    km = random.uniform(0.5, 12)
    return f"{km:.1f},{8 + 3 * km + random.uniform(-4, 4):.1f}".encode()


@click.group(help=__doc__)
def main() -> None:
    """Run one of the two commands."""


@main.command()
def produce() -> None:
    """Append 100,000 simulated deliveries, and then two each second until Ctrl-C."""
    with corfu.sync.connect() as log:
        deliveries = log.stream(STREAM)
        deliveries.append_many([_delivery() for _ in range(100_000)])
        while True:
            time.sleep(0.5)
            deliveries.append(_delivery())


@main.command("train")
def train_command() -> None:
    """Train the model, and print its prediction after each update until Ctrl-C."""
    with corfu.sync.connect() as log:
        for model in train(log):
            minutes = model.predict(5)
            prediction = "no prediction yet" if minutes is None else f"5 km take {minutes:.2f} min"
            click.echo(f"{model.count:,} deliveries, {model.skipped:,} skipped: {prediction}")


if __name__ == "__main__":
    try:
        main()
    except corfu.CorfuError as error:
        raise SystemExit(f"error: {error}") from None

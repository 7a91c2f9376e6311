"""The writer names, samples and figures of `corfu bench neighbours`."""

import pytest
from click.testing import CliRunner

from corfu.tools.lab.bench.commands.neighbours import neighbours
from corfu.tools.lab.bench.neighbours.kinds import DEFAULT_WRITERS, FAULTS, TARGETS, WriterKind
from corfu.tools.lab.bench.neighbours.results import (
    Progress,
    TurnResult,
    combine,
    latency_table,
    writer_table,
)
from corfu.tools.lab.bench.neighbours.samples import Samples


def test_default_writers_cover_every_fault_size_and_target():
    kinds = [WriterKind.parse(name) for name in DEFAULT_WRITERS]
    assert {each.fault for each in kinds} == FAULTS.keys() - {"none"}
    assert {each.target for each in kinds} == {"plain", *TARGETS}
    assert {each.size for each in kinds} == {200, 100_000, 1_047_552, 16 << 20}


@pytest.mark.parametrize(
    "name", ["", "slow", "gil-kafka-1mib", "large-1mib", "large-table", "gil-table-own"]
)
def test_invalid_writer_is_a_usage_error(name):
    result = CliRunner().invoke(neighbours, ["--writers", name])
    assert result.exit_code == 2
    assert f"writer {name!r}" in result.output


def test_samples_ignore_repeated_and_foreign_records():
    samples = Samples(iter([1, 3, 7, 9]).__next__)
    data = samples.new_record()
    for delivered in (b"foreign", None, data, data):
        samples.deliver(delivered)
    assert samples.missing == 1
    samples.acknowledge(data)
    assert samples.missing == 0
    assert samples.take() == {"send": [8], "delivery": [2]}
    assert samples.take() == {"send": [], "delivery": []}


def turn(delayed):
    latencies = {"group": [0.001] * 100, "queue": [0.001] * (100 - delayed) + [0.1] * delayed}
    return TurnResult(latencies=latencies, seconds=2, appended=8, failed=1, cpu_s=1, holes=3)


def test_delay_in_one_round_shows_in_the_p99_of_all_rounds():
    result = combine("gil", [turn(0)] * 3, [turn(0), turn(6), turn(0)])
    found = [
        (e.reader, e.slow.p50_ms, e.p99_ratio, e.over_percent, e.is_met) for e in result.readers
    ]
    assert found == [("group", 1, 1, 0, True), ("queue", 1, 100, 2, False)]
    assert result.slow == Progress(appends_s=4, failed=3, cpu_percent=50, holes=9)
    assert list(latency_table([result]).columns[-2].cells) == ["met", "missed"]
    assert list(writer_table([result]).columns[-1].cells) == ["queue"]

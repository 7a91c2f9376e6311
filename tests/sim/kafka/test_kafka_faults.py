"""Kafka gateways and their clients under each gateway fault, and in random clusters."""

import pytest
from click.testing import CliRunner

from corfu.client.reads.poll import HeadPoller
from corfu.gateway.kafka.broker import broker
from corfu.tools.lab.sim.features import draw_with_gateways
from corfu.tools.lab.sim.options import GATEWAY_KINDS
from corfu.tools.lab.sim.simulate_command import simulate
from tests.planted.kafka import gateway_options
from tests.sim.harness import passing_run
from tests.size import sized

pytestmark = pytest.mark.sized


@pytest.mark.more
def test_simulate_same_seed_with_gateways_gives_the_same_run():
    options = gateway_options(*GATEWAY_KINDS, seconds=1.0, fault_gap_s=0.3)
    report = passing_run(1, options)
    assert report.injected
    assert report.handled > 10
    assert report == passing_run(1, options)


@pytest.mark.more
@pytest.mark.parametrize("kind", GATEWAY_KINDS)
def test_simulate_gateways_with_one_kind_of_fault_breaks_no_rule(kind):
    options = gateway_options(kind, seconds=4.0, fault_gap_s=1.0)
    reports = [passing_run(seed, options) for seed in range(sized(1, 1, 10))]
    assert any(kind in each.faults and each.handled > 10 for each in reports)


def test_simulate_does_not_wait_for_the_pause_of_a_stopped_producer():
    options = gateway_options(gateways=1, seconds=0.5, produce_gap_s=100.0)
    report = passing_run(1, options)
    assert report.handled
    assert report.virtual_s < 60


@pytest.mark.long
@pytest.mark.parametrize(("chains", "keys"), [(1, "on"), (2, "off")])
def test_simulate_gateways_that_prefetch_breaks_no_rule(monkeypatch, chains, keys):
    # Otherwise the native writers would keep the gateways from polling.
    monkeypatch.setattr(broker, "_FOLLOW_S", 0)
    taken, take = [], HeadPoller.take_prefetched
    monkeypatch.setattr(HeadPoller, "take_prefetched", lambda p: taken.append(take(p)) or taken[-1])
    load = {"seconds": 1.5, "fault_gap_s": 0.6, "produce_gap_s": 0.04, "append_gap_s": 0.05}
    options = gateway_options(*GATEWAY_KINDS, gateways=3, chains=chains, keys=keys, **load)
    for seed in range(10, 10 + sized(4, 4, 20)):
        passing_run(seed, options)
    assert any(taken)


@pytest.mark.more
def test_simulate_command_with_kafka_runs_gateways():
    words = "--kafka --seeds 1 --jobs 1 --set seconds=0.5 --trace"
    result = CliRunner().invoke(simulate, words.split())
    assert result.exit_code == 0
    assert "gateway1  starts" in result.output


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(sized(10, 10, 200)), 293, 337])
def test_simulate_drawn_cluster_with_gateways_breaks_no_rule(seed):
    passing_run(seed, draw_with_gateways(seed))

"""Scans of streams with several Reads in flight, under the simulator's faults."""

import pytest

from corfu.client.reads.filtered_pipeline import ReadPipeline
from corfu.client.settings import ClientSettings
from tests.planted.bug import LOSSY, sim_options
from tests.sim.harness import passing_run
from tests.size import sized

pytestmark = pytest.mark.sized


@pytest.mark.more
def test_pipelined_scans_break_no_rule(monkeypatch):
    request, in_flight = ReadPipeline._request, []

    def counted(pipeline, *arguments):
        request(pipeline, *arguments)
        in_flight.append(len(pipeline._ahead))

    monkeypatch.setattr(ReadPipeline, "_request", counted)
    client = ClientSettings(stream_reads_max=4, read_bytes=1000)
    options = sim_options(streams=True, network=LOSSY, client=client, read_gap_s=0.02)
    seed = 0
    # Whether a scan is long enough for several Reads depends on the timing of the whole cluster.
    while seed < sized(1, 2, 40) or max(in_flight, default=0) <= 1:
        assert seed < 50
        passing_run(seed, options)
        seed += 1

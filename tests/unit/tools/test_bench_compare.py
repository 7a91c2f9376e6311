"""The comparison loop: rounds, warm-up, failures, ratios, reports and meters."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from xml.etree import ElementTree

import msgspec
import pytest

from corfu.tools.cli.main import main
from corfu.tools.lab.bench import comparison
from corfu.tools.lab.bench.commands.compare import SUITE, as_json
from corfu.tools.lab.bench.comparison import (
    Comparison,
    ComparisonPlan,
    ComparisonResults,
    Side,
    Warmup,
    cases_for,
    is_stable,
)
from corfu.tools.lab.bench.comparison_command import unavailable
from corfu.tools.lab.bench.comparison_report import Spread, note_lines, summarize
from corfu.tools.lab.bench.peers.base import (
    LoadResult,
    PeerClient,
    PeerError,
    PeerJob,
    PeerServers,
    Setup,
)
from corfu.tools.lab.bench.peers.corfu import CorfuClient
from corfu.tools.lab.bench.peers.kafka import release_of
from corfu.tools.lab.bench.peers.meters import (
    EVENT_BYTES,
    DeliveryMeter,
    FillMeter,
    PeerMeter,
    RecordPool,
    ScanMeter,
    stamped,
)
from corfu.tools.lab.bench.peers.pacing import send_paced
from corfu.tools.lab.bench.trials import Case, Trial

SETTINGS = {"sync": "os", "chains": 1, "rounds": 1, "seconds": 1.0, "inflight": None, "rate": 9}


def trial(number, contender, value, work="producer"):
    """Return a trial whose rate and p50 are `value`."""
    return Trial(
        round=number,
        contender=contender,
        work=work,
        size=100,
        records_per_s=value,
        latency_us={"p50": value, "p99": 1000, "p99.9": 2000, "max": 3000},
        cpu_us={"client": 1.5, "brokers": 2.0, "log": 3.0},
    )


def test_ratio_is_of_one_round_and_spread_over_all():
    trials = [
        *(trial(n, "corfu", rate) for n, rate in ((1, 900), (2, 100), (3, 400))),
        *(trial(n, "nats", rate) for n, rate in ((1, 300), (2, 100), (3, 200))),
    ]
    (row,) = summarize(trials)
    assert (row.what, row.values["corfu"]) == ("records/s", Spread(100, 400, 900))
    assert [(r.ours, r.peer, r.rounds, r.spread) for r in row.ratios] == [
        ("corfu", "nats", 3, Spread(1.0, 2.0, 3.0))
    ]


def test_latency_workload_has_a_row_for_each_percentile():
    rows = summarize([trial(1, "corfu", 100, "latency"), trial(1, "nats", 400, "latency")])
    found = [(row.what, row.ratios[0].spread.median) for row in rows]
    assert found == [("p50", 0.25), ("p99", 1), ("p99.9", 1)]


def test_round_completed_by_one_contender_gives_no_ratio():
    (row,) = summarize([trial(1, "corfu", 300), trial(1, "nats", 100), trial(2, "corfu", 900)])
    assert [(ratio.rounds, ratio.spread) for ratio in row.ratios] == [(1, Spread(3.0, 3.0, 3.0))]


def test_ratios_pair_each_of_our_contenders_with_each_peer():
    (row,) = summarize([trial(1, name, 100) for name in ("corfu", "gateway", "kafka", "nats")])
    pairs = [(ratio.ours, ratio.peer) for ratio in row.ratios]
    assert pairs == list(itertools.product(("corfu", "gateway"), ("kafka", "nats")))


def test_contender_runs_only_the_cases_that_it_can():
    assert cases_for("corfu", SUITE) == cases_for("gateway", SUITE) == SUITE
    assert {case.work for case in cases_for("nats", SUITE)}.isdisjoint({"everyday", "group"})


def test_notes_name_the_warm_up_the_problems_and_the_load():
    results = ComparisonResults(
        warmups={"kafka": Warmup([[], []], 41.2)},
        left_out={"nats": "no nats-server in PATH"},
        failed={"gateway": "it died"},
        load=(1.04, 12.0),
        machine={"processors": 2},
    )
    assert note_lines(results)[1:] == [
        "kafka: warmed up for 2 rounds in 41 s; its figures may still improve",
        "nats: skipped: no nats-server in PATH",
        "gateway: failed: it died",
        "load average 1.0 at the start and 12.0 at the end, on 2 CPUs",
    ]


def run_command(capsys, *arguments):
    with pytest.raises(SystemExit) as ended:
        main(["bench", "compare", *map(str, arguments)])
    return ended.value.code, capsys.readouterr()


def test_saved_result_gives_the_same_json_a_table_and_a_plot(tmp_path, capsys):
    trials = [
        trial(1, name, value, work)
        for work in ("producer", "serial")
        for name, value in (("corfu", 300), ("kafka", 100))
    ]
    results = ComparisonResults(trials=trials, durability={"kafka": "3 servers"})
    saved, plot = tmp_path / "run.json", tmp_path / "run.svg"
    saved.write_bytes(msgspec.json.encode(as_json(SETTINGS, results)))
    status, output = run_command(capsys, "--load", saved, "-o", "json")
    found = json.loads(output.out)
    assert (status, found) == (0, json.loads(saved.read_text()))
    assert found["contenders"] == [{"name": "kafka", "durability": "3 servers", "call": "produce"}]
    assert found["trials"][0]["servers_cpu_us_per_record"] == 5.0
    assert [ratio["what"] for ratio in found["ratios"]] == ["records/s", "p50"]
    assert found["ratios"][0]["spread"] == {"least": 3.0, "median": 3.0, "most": 3.0}

    status, output = run_command(capsys, "--load", saved, "--plot", plot)
    assert " ".join(output.out.splitlines()[1].split()) == (
        "producer, 100 B records/s corfu 300 300 to 300 0.0 1.5 + 2.0 + 3.0 3.00 (3.00 to 3.00)"
    )
    bars = ElementTree.parse(plot).findall("{*}rect")[1:]
    assert [float(bar.get("width")) for bar in bars] == [240, 80, 240, 80, 240, 240]


@pytest.mark.parametrize("text", ["", "[]", "{}", json.dumps({**SETTINGS, "trials": [1]})])
def test_loading_another_file_is_an_error_of_one_line(tmp_path, capsys, text):
    (tmp_path / "run.json").write_text(text)
    status, output = run_command(capsys, "--load", tmp_path / "run.json")
    (line,) = output.err.splitlines()
    assert (status, "is not a result of corfu bench compare" in line) == (5, True)


@pytest.mark.parametrize(
    ("rates", "latencies", "expected"),
    [
        ([100] * 5, [9] * 5, False),
        ([100] * 6, [9] * 6, True),
        ([10, 100, 100, 100, 500, 100, 100], [9] * 7, True),
        ([100, 100, 100, 110, 110, 110], [9] * 6, False),
        ([100, 100, 100, 80, 80, 80], [12, 12, 12, 10, 10, 10], False),
    ],
)
def test_figures_are_stable_when_none_still_improves(rates, latencies, expected):
    rounds = [
        [trial(0, "kafka", rate), trial(0, "kafka", p50, "serial")]
        for rate, p50 in zip(rates, latencies, strict=True)
    ]
    assert is_stable(rounds) is expected


@pytest.fixture
def events(monkeypatch):
    """Replace servers and trials by fakes, and return what happens to them."""
    happened = []
    rates = itertools.chain([10, 20, 40], itertools.repeat(80))

    async def start(name, setup, _network, folder, stack):
        happened.append(f"start {name}")
        stack.callback(happened.append, f"stop {name}")
        (folder / "data").mkdir()
        (folder / "server.log").write_text("no room\n")
        if name == "gateway":
            raise PeerError("no room")
        return comparison.Testbed(PeerServers(setup, folder))

    async def run_trial(_testbed, job, case):
        happened.append(f"{case.work} {job.peer}")
        if case.work == "backlog":
            raise PeerError("timed out")
        return trial(0, "", next(rates), case.work)

    monkeypatch.setattr(comparison.Testbed, "start", start)
    monkeypatch.setattr(comparison, "run_trial", run_trial)
    monkeypatch.setattr("os.sync", lambda: None)
    return happened


async def compare(folder, names, works=("producer",), **options):
    cases = tuple(Case(work, 100, 1.0) for work in works)
    sides = tuple(Side(name, name, Setup(java=("java",)), cases) for name in names)
    results = ComparisonResults()
    plan = ComparisonPlan(sides=sides, rounds=2, folder=folder, **options)
    await Comparison(plan, results, lambda _: None).run()
    return results


def listed(folder):
    return sorted(folder.iterdir())


async def test_kafka_is_warmed_up_until_stable_and_stays_up_while_others_restart(tmp_path, events):
    results = await compare(tmp_path, ["corfu", "kafka"])
    turn = ["start corfu", "producer corfu", "stop corfu", "producer kafka"]
    assert events == ["start kafka", *["producer kafka"] * 8, *turn, *turn, "stop kafka"]
    assert results.warmups["kafka"].is_stable
    assert [(each.round, each.contender) for each in results.trials] == list(
        itertools.product((1, 2), ("corfu", "kafka"))
    )
    assert listed(tmp_path) == []


@pytest.mark.usefixtures("events")
@pytest.mark.parametrize(
    ("options", "rounds"), [({"warmup_rounds": 2}, 2), ({"warmup_s_max": 0}, 0)]
)
async def test_warm_up_that_is_cut_short_is_not_called_stable(tmp_path, options, rounds):
    warmup = (await compare(tmp_path, ["kafka"], **options)).warmups["kafka"]
    assert (len(warmup.rounds), warmup.is_stable) == (rounds, False)


@pytest.mark.usefixtures("events")
@pytest.mark.parametrize("overload", [LoadResult(0.3, 50), LoadResult(0.0, 90)])
async def test_all_sides_get_the_fixed_load_and_an_overloaded_one_is_reported(
    tmp_path, monkeypatch, overload
):
    easy = LoadResult(0.01, 40)
    loads = iter([easy, overload, easy, easy])

    async def run_trial(_testbed, job, case):
        return msgspec.structs.replace(trial(0, "", job.rate, case.work), fixed_load=next(loads))

    monkeypatch.setattr(comparison, "run_trial", run_trial)
    options = {"warmup_rounds": 0, "parallel_rate": 40}
    results = await compare(tmp_path, ["corfu", "kafka"], ("parallel-latency",), **options)
    assert [each.records_per_s for each in results.trials] == [40] * 4
    notes = "\n".join(note_lines(results))
    assert "at 40 records/s\n  corfu sustained it: CPUs up to 40 % busy" in notes
    assert "kafka did not sustain it in 1 of 2 rounds" in notes


def test_kafkas_release_is_taken_from_its_jar(tmp_path):
    (tmp_path / "kafka_2.13-4.1.0.jar").touch()
    assert release_of(("java", "-cp", f"{tmp_path}/*")) == "4.1.0"


async def test_kills_follow_all_other_rounds(tmp_path, events):
    await compare(tmp_path, ["kafka"], ("kill", "serial"), warmup_rounds=1)
    assert events[1:-1] == ["serial kafka"] * 3 + ["kill kafka"] * 2


@pytest.mark.parametrize(
    ("name", "work", "error"),
    [
        ("gateway", "producer", "no room"),
        ("nats", "backlog", "backlog: timed out"),
        ("kafka", "backlog", "backlog: timed out"),
    ],
)
async def test_failed_side_is_skipped_later_and_keeps_its_logs(tmp_path, events, name, work, error):
    results = await compare(tmp_path, [name], (work,))
    assert (events.count(f"start {name}"), events[-1]) == (1, f"stop {name}")
    (kept,) = listed(tmp_path)
    assert results.failed == {name: f"{error} (logs: {kept})"}
    assert [path.name for path in listed(kept)] == ["server.log"]


def test_unavailable_peer_is_reported_with_the_reason(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    ((name, reason),) = unavailable(["nats", "corfu"], is_required=False).items()
    assert (name, reason.partition(":")[0]) == ("nats", "no nats-server in PATH")


def clock(*times):
    return iter(times).__next__


def test_meter_counts_only_what_ends_after_the_warm_up_and_before_the_end():
    meter = PeerMeter(1e-6, 2e-6, clock(0, 999, 1_000, 1_400, 2_999, 2_999, 3_000, 3_000))
    meter.count(5, 900)  # at 999: too early
    meter.count(1, 990)  # at 1,000
    meter.count(2, 1_200)  # at 1,400
    assert not meter.is_done()
    meter.count(1, 2_989)
    assert meter.is_done()
    meter.count(7, 2_000)  # at 3,000: too late
    assert (meter.records, meter.total) == (4, 16)
    latency = meter.latency()
    assert (latency.count, latency.lowest, latency.highest) == (3, 10, 200)


def test_meter_extends_its_window_to_the_end_of_a_stall():
    meter = PeerMeter(0, 1e-6, clock(0, 4_000, 4_001))
    assert not meter.is_done()
    meter.count(8)
    assert (meter.is_done(), meter.records, meter.seconds) == (True, 8, 4e-6)


async def test_producer_counts_records_although_a_slow_link_keeps_its_window_empty(monkeypatch):
    class SlowLog:
        """Acknowledges one group of records per second."""

        now_ns = 0

        def submit(self, _record):
            future = asyncio.get_running_loop().create_future()
            future.set_result(None)
            return future

        async def drain(self):
            self.now_ns += 10**9

    log = SlowLog()
    monkeypatch.setattr("corfu.connect", lambda *_, **__: contextlib.nullcontext(log))
    client = CorfuClient(PeerJob(target={"cluster": ""}, inflight=3200))
    meter = PeerMeter(0.5, 10, lambda: log.now_ns)
    async with contextlib.AsyncExitStack() as stack:
        await client.connect(stack)
        await client.produce(RecordPool.random(8), meter)
    assert (meter.records, meter.seconds) == (10 * 32, 10)


def test_scan_meter_excludes_the_first_batch_and_the_wait_for_it():
    meter = ScanMeter(8, now=clock(0, 5_000, 6_000, 7_000))
    assert list(meter.batches(5)) == [1, 5, 2]
    assert (meter.records, meter.total, meter.seconds) == (7, 8, 2e-6)


def test_scan_meter_counts_an_only_batch_from_the_start():
    meter = ScanMeter(8, now=clock(0, 5_000))
    meter.read(8)
    assert (meter.records, meter.seconds, meter.is_done()) == (8, 5e-6, True)


def test_delivery_meter_waits_for_every_scheduled_record():
    meter = DeliveryMeter(2, 1e-6, clock(0, 150, 9_000))
    meter.deliver(stamped(b"x" * 20, 0))
    meter.deliver(stamped(b"x" * 20, 100))
    assert not meter.is_done()
    meter.deliver(stamped(b"x" * 20, 200))
    assert (meter.is_done(), meter.latency().lowest, meter.latency().highest) == (True, 50, 8_800)


async def test_records_delayed_by_a_stall_keep_their_scheduled_times(monkeypatch):
    # The clock jumps by a minute as soon as the schedule is fixed.
    monkeypatch.setattr(time, "monotonic_ns", clock(10**9, *[61 * 10**9] * 5))
    sent = []

    class Client(PeerClient):
        async def send(self, record):
            sent.append(int.from_bytes(record[:8]))

        async def flush(self):
            sent.append("flushed")

    await send_paced(Client(PeerJob(rate=10, warm_s=0.2, count=3)), RecordPool.random(8))
    assert sent == [0, 0, 1_300_000_000, 1_400_000_000, 1_500_000_000, "flushed"]


def test_events_are_distinct_json_of_the_reported_size():
    events = RecordPool.events().many(10_000)
    assert (len(set(events)), set(map(len, events))) == (10_000, {EVENT_BYTES})
    assert json.loads(events[0])["action"]


def test_fill_meter_is_done_after_its_record_count():
    records = RecordPool([b"a", b"b"])
    meter = FillMeter(records, 3, 1e6)
    assert records.many(2) == [b"a", b"b"]
    assert not meter.is_done()
    assert (records.one(), meter.is_done()) == (b"a", True)

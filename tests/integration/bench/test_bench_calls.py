"""`corfu bench calls` runs its workloads in each variant. No check depends on speed."""

import asyncio
import itertools
import json
import subprocess
import sys
from dataclasses import replace
from pkgutil import resolve_name

import pytest

import corfu
from corfu.tools.lab.bench.call_data import fill
from corfu.tools.lab.bench.call_table import OPEN, WORKLOADS
from corfu.tools.lab.bench.call_worker import Assignment, measure
from corfu.tools.lab.bench.cliffs import Variant
from tests.integration.running import SMALL, command, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]


def run_calls(folder, *options):
    few = "--records", "1000", "--samples", "1", "--sync", "os", *SMALL, "--data", folder
    argv = command("bench", "calls", *map(str, few), *options)
    done = subprocess.run(
        argv, capture_output=True, text=True, env=environment(None), timeout=280, check=False
    )
    assert list(folder.iterdir()) == []
    return done


def costs_of(folder, *options):
    done = run_calls(folder, *options, "-o", "json")
    assert done.stdout, done.stderr
    costs = json.loads(done.stdout)["costs"]
    assert [each for each in costs if each["error"] or each["ms"] <= 0] == []
    assert done.returncode == 0
    return costs


@pytest.fixture(scope="module")
def embedded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("embedded")

    async def filled():
        async with corfu.local(folder) as log:
            return await fill(log, str(folder), 1000, None)

    return Assignment(Variant("embedded", 1000, "young", "native"), asyncio.run(filled()), 1, 60)


@pytest.mark.parametrize(
    "workload",
    [each for each in WORKLOADS if each.runs_with("embedded") and each is not OPEN],
    ids=lambda w: w.name,
)
def test_workload_makes_the_calls_that_it_names(embedded, workload):
    names, called = {workload.name.split()[0], *workload.uses}, set()
    codes = {resolve_name(f"corfu:{name}").__code__: name for name in names}
    sys.setprofile(lambda frame, *_: called.add(codes.get(frame.f_code)))
    try:
        assert measure(workload, embedded).error is None
    finally:
        sys.setprofile(None)
    assert called - {None} == names


def test_workload_that_returns_another_number_of_records_fails(embedded):
    cost = measure(replace(OPEN, action=lambda s: s.users.items(s.name), count=3), embedded)
    assert cost.error == "CommandError: it returned 0 records instead of 3"


@pytest.mark.parametrize("interface", ["blocking", "command"])
def test_every_workload_runs_on_a_cluster(tmp_path, interface):
    costs = costs_of(tmp_path, "--interface", interface, "--writer", "native", "--age", "young")
    runnable = [w for w in WORKLOADS if w.runs_with(interface)]
    assert [each["work"] for each in costs] == [each.name for each in runnable]


def test_workload_runs_in_every_variant_and_a_deletion_only_at_the_last_age(tmp_path):
    costs = costs_of(tmp_path, "--work", "Stream.scan key,Table.drop")
    reads, drops = (
        sorted(tuple(each["variant"].values()) for each in costs if each["work"] == work)
        for work in ("Stream.scan key", "Table.drop")
    )
    ages, writers = ("evicted", "young"), ("kafka", "native")
    cluster = [*itertools.product(("async", "blocking", "command"), [1000], ages, writers)]
    assert reads == [*cluster, ("embedded", 1000, "young", "native")]
    assert drops == [each for each in reads if each[2] == "evicted" or each[0] == "embedded"]


def test_workload_without_a_result_is_reported_and_the_next_one_runs(tmp_path):
    options = "--work", "Table.get,Table.put", "--interface", "embedded", "--timeout", "0.001"
    done = run_calls(tmp_path, *options)
    assert done.returncode == 1
    assert done.stdout.splitlines()[-2:] == [
        f"ERROR {work} (embedded, 1,000 records, young, native): no result within 0.001 s"
        for work in ("Table.get", "Table.put")
    ]

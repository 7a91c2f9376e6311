"""`corfu bench readers` on a real cluster."""

import json

import pytest

from tests.integration.running import complaint, corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_every_kind_of_reader_is_served_from_files_without_a_layout_change():
    shape = ("--sequencers", "1", "--chains", "1", "--copies", "1", "--sync", "os")
    load = ("--kind", "scan,stream,group,follow", "--readers", "4", "--megabytes", "2")
    result = corfu("bench", "readers", *shape, *load, "--seconds", "3", "-o", "json")
    assert result.returncode == 0, complaint(result)
    rows = json.loads(result.stdout)["results"]
    assert [row["kind"] for row in rows] == ["scan", "stream", "group", "follow"]
    assert all(row["median_records"] > 0 and row["layout_changes"] == 0 for row in rows)


def test_invalid_number_of_readers_is_refused():
    result = corfu("bench", "readers", "--readers", "10,0")
    assert result.returncode == 2
    assert b"--readers '10,0' is invalid" in result.stderr

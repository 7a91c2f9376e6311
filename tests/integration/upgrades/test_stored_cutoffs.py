"""The cutoffs of partitions and the compaction lag of tables, in a stored cluster folder."""

import json

import pytest

import corfu.sync
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import corfu as run_corfu
from tests.integration.running import dev

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The size limit of `events` has deleted "old", which lay between "quiet" and "new"."""
    folder = on_free_ports(unpacked("92ec274", tmp_path_factory.mktemp("stored")) / "cluster")
    with dev(folder, "--kafka-port", "0") as running:
        yield running.cluster


def test_stored_cutoff_of_a_partition_is_reported_to_readers(cluster):
    with corfu.sync.connect(cluster) as log:
        quiet, new = log.stream("events").scan()
        assert (quiet.data, new.data.strip()) == (b"quiet", b"new")
        with pytest.raises(corfu.TrimmedError):
            list(log.stream("events").scan(quiet.position.offset))


def test_stored_lag_of_a_table_is_changed_by_commands_and_blocking_calls(cluster):
    def retention(verb, name, *options):
        return run_corfu("retention", verb, "--stream", name, *options, cluster=cluster)

    def lag_s(name):
        return json.loads(retention("show", name, "-o", "json").stdout)["max_compaction_lag_s"]

    assert lag_s("users") == 7 * 86_400
    changed = retention("set", "users", "--compact", "--max-compaction-lag", "5h")
    assert b"a maximum compaction lag of 5 h" in changed.stdout
    assert retention("set", "users", "--max-compaction-lag", "1h").returncode == 2
    assert lag_s("users") == 5 * 3600
    with corfu.sync.connect(cluster) as log:
        log.table("users").retain(max_compaction_lag=600)
        log.stream("prices").create()
        log.stream("prices").retain(compact=True, max_compaction_lag=60)
        assert log.table("users").items() == [(b"ada", b"1")]
    assert (lag_s("users"), lag_s("prices")) == (600, 60)

"""The stored folder of a cluster with access keys, whose table `sessions` keeps rows 10 years."""

import pytest

import corfu.sync
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import dev, succeeded

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_stored_limit_is_shortened_by_a_command_and_expires_the_rows_of_a_batch(tmp_path):
    folder = on_free_ports(unpacked("row_expiry", tmp_path) / "log")
    with (
        dev(folder, "--set", "sample_s=1") as cluster,
        corfu.sync.connect(cluster.cluster, key=cluster.key_file("admin")) as log,
    ):
        sessions = log.table("sessions")

        def store(tx, records):
            tx.put(sessions, "batch", b"".join(each.data for each in records))
            member.stop()

        assert cluster.as_admin("retention show --stream sessions")["time_s"] == 3650 * 86_400
        log.append_many([log.stream("clicks").record(each, key="k") for each in "abc"])
        with log.group("g", streams=["clicks"]) as member:
            member.process_batches(store, size=2)
        changes = sessions.watch(idle_timeout=40)
        assert {next(changes), next(changes)} == {(b"ada", b"1"), (b"batch", b"ab")}
        output = succeeded(
            cluster.with_key("admin", "retention set --stream sessions --time 1s --yes")
        )
        assert "each row that was not written within that time" in output
        assert {next(changes), next(changes)} == {(b"ada", None), (b"batch", None)}
        changes.close()
        assert cluster.as_admin("retention set --stream sessions --compact")["time_s"] is None
        sessions.retain(time=60)
        assert cluster.as_admin("retention show --stream sessions")["time_s"] == 60

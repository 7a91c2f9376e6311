"""The stored folder of a cluster in which a stopped mirror holds `a`, and a subscription `t`."""

import pytest

from corfu.sequencer.state.holds import ChangeMirrorHold, ChangeSubscriptionHolds, RemoveHold
from tests.integration.releases import on_free_ports, read_replica, unpacked
from tests.integration.running import run_dev


@pytest.mark.more
def test_replica_has_the_commands_of_holds(tmp_path):
    _, _, commands = read_replica(unpacked("holds", tmp_path) / "log" / "sequencer-1")
    assert {ChangeMirrorHold, ChangeSubscriptionHolds, RemoveHold} <= set(map(type, commands))


@pytest.mark.more
@pytest.mark.processes
def test_trim_keeps_the_held_records_and_the_status_names_their_holders(tmp_path):
    script = (
        "corfu trim $(corfu tail) --yes; corfu status || true; "
        "for each in a t u; do echo $each=$(corfu read --stream $each); done"
    )
    folder = on_free_ports(unpacked("holds", tmp_path) / "log")
    output = run_dev(folder, "--", "sh", "-ec", script)
    assert "a deletion is held back: the Pulsar subscription s holds stream t" in output
    assert "corfu retention release --mirror m." in output
    assert "waits\nt=backlog\nu=\n" in output

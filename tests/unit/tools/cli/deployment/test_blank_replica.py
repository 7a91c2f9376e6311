"""What Compose and Kubernetes run on an empty volume, in a cluster that began with one replica.

`tests/integration/deployment/test_deploy_apply.py` does the same with install.sh.
"""

import json
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corfu.cluster.addresses import parse_address
from corfu.cluster.layout import Replica
from corfu.sequencer.paxos.storage import read_snapshot
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import decode_bootstrap, first_state
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.deployment import deploy_format
from corfu.tools.cli.deployment.deploy import deploy
from tests.integration.releases import disk_of
from tests.unit.tools.cli.deployment.fake_site import Site

pytestmark = [pytest.mark.more, pytest.mark.rule("no-second-cluster")]


def described(hosts):
    machines = (f"{each} = {{replica = true, units = 1}}" for each in hosts)
    return "\n".join(["keys = false\ncopies = 1\njournal_mb = 4\n[machines]", *machines])


def format_command(site, role, allows_first_start):
    """Return the command that formats server 1, its cluster string and its first-start time."""
    if site.how == "compose":
        service = site.compose("a")["services"][f"format-{role}-1"]
        options = [] if allows_first_start else ["--replace"]
        return service["entrypoint"] + options, service["environment"]["CORFU_CLUSTER"], None
    workload = site.objects[f"statefulset/shop-{role if role == 'sequencer' else 'chain-0'}"]
    (container,) = workload["spec"]["template"]["spec"]["initContainers"]
    cluster = next(each["value"] for each in container["env"] if each["name"] == "CORFU_CLUSTER")
    words = [each.replace("$(ID)", "1") for each in container["command"]]
    until = (datetime.now(UTC) + timedelta(hours=24)).isoformat(timespec="seconds")
    return words, cluster, until if allows_first_start else None


@pytest.mark.parametrize("allows_first_start", [False, True])
@pytest.mark.parametrize("how", ["compose", "kubernetes"])
def test_first_machine_never_founds_the_cluster_again(
    tmp_path, monkeypatch, how, allows_first_start
):
    site = Site(tmp_path, monkeypatch, described("a"), how)
    site.apply(described("abc"))
    warn.cache_clear()
    text = json.loads((site.folder / "servers.json").read_text())["bootstrap"]
    layout, running = decode_bootstrap(text).layout(), {}

    def ask(_bootstrap, addresses):
        return [running[each] for each in addresses if each in running]

    def format_(role):
        words, cluster, until = format_command(site, role, allows_first_start)
        words = [f"{tmp_path}/{role}{each}" if each[0] == "/" else each for each in words[2:]]
        for file in (tmp_path / e for e in words if e.endswith(".json") or "/first-start/" in e):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        env = {"CORFU_CLUSTER": cluster, "CORFU_FIRST_START_UNTIL": until}
        return CliRunner().invoke(deploy, words, env=env)

    monkeypatch.setattr(deploy_format, "_ask_replicas", ask)
    assert "a spare with a new incarnation" in format_("storage").output
    assert "responds: start them" in str(format_("sequencer").exception)
    assert not (tmp_path / "sequencer/data").exists()

    added = [Replica(n, bytes([n] * 16), parse_address(site.cluster.replicas[n])) for n in (2, 3)]
    members = (*layout.replicas, *added)
    state = replace(first_state(layout), replicas=members)
    status = {"votes": True, "applied": 9, "layout": replace(layout, epoch=3, replicas=members)}
    running |= {each.address: SimpleNamespace(replica=each.id, **status) for each in added}
    monkeypatch.setattr(deploy_format, "fetch_state", lambda *_: (9, state, Directory()))
    assert "votes only after it has caught up" in format_("sequencer").output
    (folder,) = (tmp_path / "sequencer/data").iterdir()
    assert read_snapshot(disk_of(folder))[1].replicas == members

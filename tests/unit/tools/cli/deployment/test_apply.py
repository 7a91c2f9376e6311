"""`corfu deploy apply` with Compose and Kubernetes, against a cluster in memory."""

import json
import re

import pytest

from corfu.messages import ServiceKind
from tests.unit.tools.cli.deployment.cluster_files import (
    SERVER,
    SERVICE_SETTINGS,
    SERVICES,
    archivers,
    both_platforms,
    described,
    refusal,
    three,
)

pytestmark = pytest.mark.more


@both_platforms
def test_cluster_grows_and_shrinks_although_every_change_is_interrupted(start, how):
    site = start(described("copies = 1", a=SERVER), how)
    site.interrupts = True
    cluster = site.cluster
    site.apply(three("chains = 2", d=SERVER, e=SERVER, f="units = 1"))
    assert (list(cluster.replicas), list(map(len, cluster.chains))) == ([1, 2, 3, 4, 5], [3, 3])
    small = described("min_copies = 3", f=SERVER, c=SERVER, b=SERVER)
    result = site.apply(small)
    assert (len(cluster.replicas), len(cluster.chains), cluster.min_replicas) == (3, 1, 3)
    assert len(cluster.running) == 9
    assert len({*cluster.commands}) == len(cluster.commands)
    assert site.apply(small)["steps"] == []
    deployed = json.dumps([*site.containers.values(), *site.objects.values()])
    pattern = r'(?:--cluster", |CORFU_CLUSTER", "value": )"(.*?)"'
    assert {*re.findall(pattern, deployed)} == {result["cluster"]}
    assert "configmap/shop-first-start" not in site.objects
    assert site.deploy("restart", "--dry-run").exit_code == 0


@both_platforms
def test_reordered_file_needs_no_step(start, how):
    machines = {host: f"{SERVER}, zone = '{host}', archiver = true" for host in "abc"}
    machines["d"] = f"units = 2, zone = 'a', unit_data = ['/x', '/y/'], {SERVICES}"
    site = start(described(SERVICE_SETTINGS, **machines), how)
    machines["d"] = machines["d"].replace("'/x', '/y/'", "'/y', '/x'")
    assert (
        site.apply(described(SERVICE_SETTINGS, **dict(reversed(machines.items()))))["steps"] == []
    )


@both_platforms
def test_dry_run_changes_nothing_and_predicts_the_steps(start, how):
    site = start(three(), how)
    files = sorted(site.folder.rglob("*"))
    text = three("chains = 2", **dict.fromkeys("def", "units = 1"))
    planned = site.apply(text, "--dry-run")
    assert (site.changes, sorted(site.folder.rglob("*"))) == (set(), files)
    assert site.apply(text) == planned | {"applied": True}


@pytest.mark.parametrize(
    ("how", "setting"),
    [
        *(
            (how, setting)
            for how in ("compose", "kubernetes")
            for setting in (
                "sync = 'os'",
                "keys = true",
                "ipv6 = true",
                "image = 'b'",
                "replica_port = 7000",
                "unit_port = 7000",
            )
        ),
        ("compose", "data = '/srv'"),
        ("compose", "min_copies = 4"),
        ("kubernetes", "kubernetes.namespace = 'b'"),
        ("kubernetes", "kubernetes.disk = '1Gi'"),
        ("kubernetes", "kubernetes.storage_class = 'b'"),
    ],
)
def test_change_that_cannot_be_applied_is_refused_by_name(start, how, setting):
    name = setting.split()[0].removeprefix("kubernetes.")
    assert f": {name} " in refusal(start(three(), how), three(setting, d="units = 1"))


def test_folder_of_another_cluster_is_refused(start):
    site = start(three())
    site.cluster.id = "00" * 8
    assert "the folder belongs to cluster" in refusal(site, three(d="units = 1"))


@both_platforms
def test_services_are_added_and_removed(start, how):
    site = start(three(), how)
    site.objects["secret/shop-s3"] = {"kind": "Secret"}
    before = {*site.containers, *site.objects}
    site.apply(three(SERVICE_SETTINGS, c=f"{SERVER}, {SERVICES}", d="gateway = true"))
    listed = json.loads(site.deploy("restart", "--dry-run").stdout)["services"]
    assert len({each["role"] for each in listed}) == 9
    assert "corfu gateway release" in site.apply(three())["notes"][-1]
    assert {*site.containers, *site.objects} == before
    assert not any("gateway-1:" in e.read_text() for e in site.remote("c").glob("*.yaml"))


@both_platforms
def test_cluster_no_longer_expects_the_services_that_were_taken_away(start, how):
    site = start(three(SERVICE_SETTINGS, c=f"{SERVER}, {SERVICES}", d="gateway = true"), how)
    site.interrupts, services = True, site.cluster.services
    others = {("kafka", "by-hand:9092"): "stopped", ("mirror", "east2"): "stopped"}
    services |= others
    site.apply(three(SERVICE_SETTINGS.replace("/backup", "/new"), c=f"{SERVER}, {SERVICES}"))
    assert {key for key in services if services[key] != "running"} == others.keys()
    assert (len(services), services["backup", "s3://bucket/new"]) == (7, "running")
    site.apply(three())
    assert "until you run corfu mirror promote east\n" in site.messages
    assert services == others | {("mirror", "east"): "stopped"}


@both_platforms
def test_listed_services_are_expected_before_they_start(start, how):
    site = start(three(SERVICE_SETTINGS, c=f"{SERVER}, {SERVICES}"), how)
    bootstrap = json.loads((site.folder / "servers.json").read_text())["bootstrap"]
    assert {kind for kind, _ in json.loads(bootstrap)["services"]} == {
        each.label for each in ServiceKind
    }
    assert set(site.cluster.services.values()) == {"running"}
    site.silent_kinds.add("kafka")
    text = three(SERVICE_SETTINGS, c=f"{SERVER}, {SERVICES}", d="gateway = true")
    for _ in range(2):
        assert "has never started" in str(site.attempt(text, "--wait=1m").exception)
    site.silent_kinds.clear()
    site.apply(text)
    assert set(site.cluster.services.values()) == {"running"}


def test_new_machine_gets_the_keys_of_the_others_and_no_local_copy_remains(start):
    site = start(three("keys = true"))
    text = three("keys = true\ntls = false", d="units = 1", e="gateway = true")
    assert "corfu key create writer gateway" in refusal(site, text)
    (site.folder / "gateway.key").write_text("writer")
    site.apply(text)
    key = site.remote("d") / "cluster.key"
    assert key.read_text() == (site.remote("a") / "cluster.key").read_text()
    assert key.stat().st_mode & 0o777 == 0o600
    assert [(site.remote("e") / f"{e}.key").read_text() for e in ("cluster", "gateway")] == [
        "",
        "writer",
    ]
    assert not any(each.read_text() for each in site.folder.rglob("cluster.key"))


def test_workload_without_its_secret_is_refused(start):
    site = start(three("keys = true"), "kubernetes")
    assert "secret shop-gateway-key" in refusal(site, three("keys = true", d="gateway = true"))


def test_archiver_stops_only_when_its_successor_has_every_file(start):
    site = start(three(d="archiver = true"))
    site.cluster.archive = {"store": None, "paused": False, "copies_wanted": 1}
    assert "cannot be turned off" in refusal(site, three())
    site.cluster.archive["store"] = "s3://old/a"
    assert 'archive_store = "s3://old/a"' in refusal(
        site, three("archive_store = 's3://new/a'", d="archiver = true")
    )
    site.cluster.archive["store"] = None
    site.apply(three(e="archiver = true", f="archiver = true"))
    assert site.cluster.commands == ["archive on --copies 2 --yes"]
    assert "archiver-1" not in site.cluster.running


def test_archiver_with_a_share_is_retired_before_it_stops(start):
    site = start(three(d="archiver = true"))
    placement = {"copies": 1}
    site.cluster.archive = {
        "store": None,
        "paused": False,
        "copies_wanted": 1,
        "placement": placement,
    }
    site.apply(three(e="archiver = true", f="archiver = true"))
    assert site.cluster.commands == ["archive retire d:9900 --yes"]
    assert not any(address == "d:9900" for address in site.cluster.running.values())


def test_paused_retention_prevents_only_the_command_that_would_resume_it(start):
    site = start(three(d="archiver = true", e="archiver = true"))
    site.cluster.archive = {"store": None, "paused": True, "copies_wanted": 1}
    assert "paused retention" in refusal(site, three(d="archiver = true", e="archiver = true"))
    site.cluster.archive["placement"] = {"copies": 1}
    site.apply(three(d="archiver = true", e="archiver = true"))
    assert site.cluster.commands == []


@both_platforms
def test_files_are_generated_again_whatever_has_happened_to_them(start, how):
    site = start(three(), how)
    site.apply(three())
    files = {each: each.read_text() for each in site.folder.rglob("*.yaml")}
    for number, file in enumerate(files):
        file.write_text("{") if number else file.unlink()
    assert site.apply(three())["steps"] == []
    assert {each: each.read_text() for each in files} == files


def test_override_file_is_used_as_soon_as_it_exists(start):
    site = start(three())
    (override := site.remote("c") / "compose.override.yaml").write_text("services: {}")
    site.apply(three("journal_mb = 8"))
    assert site.compose_files[1:] == [f"--file={override}"]


@both_platforms
def test_folder_without_its_inventory_is_refused(start, how):
    site = start(three(), how)
    (site.folder / "servers.json").unlink()
    assert "servers.json is missing" in refusal(site, three())


def test_compose_project_that_was_set_up_by_hand_is_not_overwritten(start):
    site = start(three())
    site.remote("d").mkdir(parents=True)
    (file := site.remote("d") / "compose.yaml").write_text("services: {}")
    site.containers["d", "storage-8"] = {"image": "corfu-log", "command": []}
    site.cluster.start("storage-8", ["--listen", "d:9999"])
    site.apply(three(d="units = 1, archiver = false"))
    assert "was not generated" in refusal(site, three(d="units = 2"))
    assert file.read_text() == "services: {}"


def test_changed_template_restarts_only_its_pods(start):
    steps = start(three(), "kubernetes").apply(three("journal_mb = 8"))["steps"]
    assert {each.partition("-")[0] for each in steps[-1]["servers"]} == {"sequencer", "storage"}


def test_changed_options_restart_only_their_servers(start):
    site = start(three())
    steps = site.apply(three("journal_mb = 8"))["steps"]
    assert steps[-1]["servers"] == ["storage-1", "storage-2", "storage-3"]
    assert site.containers["b", "storage-2"]["command"][-2:] == ["8", "--open"]


@both_platforms
def test_archivers_follow_the_machines_with_units(start, how):
    site = start(three(), how)
    assert site.apply(three())["steps"] == []
    grown = three("chains = 2", d="units = 2", e="units = 1", f="archiver = true")
    assert site.apply(grown)["notes"] == []
    assert len(archivers(site)) == 6
    site.apply(three())
    assert archivers(site) == ["archiver-1", "archiver-2", "archiver-3"]


def test_removed_disk_takes_its_own_unit_and_its_id_is_not_reused(start):
    site = start(three(d="units = 3, unit_data = ['/x', '/y', '/z']"))
    assert "archiver = false" in refusal(site, three(d="units = 1, unit_data = ['/y']"))
    site.apply(three(d="units = 1, unit_data = ['/y'], archiver = false"))
    servers = site.apply(three(d="units = 2, unit_data = ['/z', '/y']"))["servers"]
    assert [(each["address"], each["folder"]) for each in servers[-2:]] == [
        ("d:9711", "/y/storage-5"),
        ("d:9710", "/z/storage-7"),
    ]


def test_unreachable_machine_is_removed_with_a_warning(start):
    site = start(described(a=SERVER, b=SERVER, failed=SERVER))
    site.unreachable.add("failed")
    del site.cluster.running["sequencer-3"], site.cluster.running["storage-3"]
    result = site.attempt(three())
    assert (result.exit_code, "failed cannot be reached" in result.output) == (0, True)
    assert site.cluster.commands == ["sequencer replace 3 c:9700", "unit replace 3 4"]


@both_platforms
def test_replica_that_an_operator_has_removed_returns_with_a_new_id(start, how):
    site = start(three(), how)
    del site.cluster.replicas[2]
    site.apply(three())
    assert sorted(site.cluster.replicas) == ([1, 3, 4] if how == "compose" else [1, 4, 5])


def test_reverted_file_returns_a_drained_and_stopped_unit_to_use(start):
    site = start(three(d="units = 1"))
    site.interrupts = True
    while "storage-4" in site.cluster.running:
        assert "Aborted" in site.attempt(three()).output
    site.apply(three(d="units = 1"))
    assert (site.cluster.drained, "storage-4" in site.cluster.running) == (set(), True)


def test_unit_that_an_operator_has_added_and_drained_is_respected(start):
    site = start(three())
    site.cluster.start("storage-8", ["--listen", "d:9999"])
    assert "storage-9" in site.apply(three(d="units = 2"))["steps"][0]["text"]
    site.cluster.drained.add(8)
    assert site.apply(three(d="units = 2"))["steps"] == []
    assert "unit 8 is drained" in refusal(site, three("together = true\ncopies = 5", d="units = 2"))


def test_silent_unit_stops_the_plan_before_any_goal(start):
    site = start(three(d="units = 1"))
    del site.cluster.running["storage-1"]
    error = str(site.attempt(three()).exception)
    assert "without progress: wait for a response from storage-1" in error
    assert site.cluster.commands == []


def test_inventory_of_a_newer_release_is_refused(start):
    site = start(three())
    file = site.folder / "servers.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"version": 3}))
    assert "a newer release" in str(site.attempt(three()).exception)


@pytest.mark.parametrize(("how", "taken"), [("compose", 4), ("kubernetes", 1001)])
def test_id_that_another_operator_reserves_first_is_not_used(start, monkeypatch, how, taken):
    site, text = start(three(), how), three(d="units = 1")
    reserve = site.cluster.reserve
    with monkeypatch.context() as race:
        race.setattr(site.cluster, "reserve", lambda *names: (reserve(*names), reserve(*names)))
        assert f"cannot add storage-{taken}: another operator" in str(site.attempt(text).exception)
    assert not site.changes
    site.apply(text)
    assert sorted(site.cluster.units) == [1, 2, 3, taken + 1]


@both_platforms
def test_servers_that_the_cluster_has_dropped_are_drained_and_retired(start, how):
    site = start(three(d="units = 1, archiver = true", e="archiver = true"), how)
    cluster = site.cluster
    archiver = cluster.running[max(e for e in cluster.running if e.startswith("archiver"))]
    del cluster.units[4]
    cluster.departed_units, cluster.departed_archivers = {4}, {archiver}
    steps = json.dumps(site.apply(three(d="archiver = true"), "--dry-run")["steps"])
    assert "failed unit 4" in steps
    assert "failed archiver" in steps
    cluster.copying.clear()
    cluster.is_idle = False
    site.apply(three(d="archiver = true"))
    assert cluster.commands == ["unit drain 4", f"archive retire {archiver} --yes"]


@pytest.mark.parametrize("address", ["10.0.0.7:9710", "[fd00::7]:9710"])
def test_workload_of_a_unit_that_the_folder_lacks_is_found(start, address):
    site = start(three(), "kubernetes")
    inventory = (site.folder / "servers.json").read_text()
    site.apply(three(d="units = 1"))
    (site.folder / "servers.json").write_text(inventory)
    site.cluster.units[1001] = address
    assert "storage-1001 (shop-spare-n1001)" in str(site.apply(three(), "--dry-run")["steps"])


def test_units_share_one_budget_while_they_cannot_wait_for_maintenance(start):
    def budgets():
        found = [name for name in site.objects if name.startswith("poddisruptionbudget/shop-")]
        return {name.partition("-")[2] for name in found} - {"archiver"}

    site = start(three(d="units = 1"), "kubernetes")
    assert budgets() == {"chain-0", "spare"}
    site.apply(three("copies = 2", d="units = 1"))
    assert budgets() == {"storage"}
    budget = site.objects["poddisruptionbudget/shop-storage"]["spec"]
    assert budget["maxUnavailable"] == 1
    for name in ("chain-0", "spare"):
        labels = site.objects[f"statefulset/shop-{name}"]["spec"]["template"]["metadata"]["labels"]
        assert budget["selector"]["matchLabels"].items() <= labels.items()
    site.apply(three(d="units = 1"))
    assert budgets() == {"chain-0", "spare"}

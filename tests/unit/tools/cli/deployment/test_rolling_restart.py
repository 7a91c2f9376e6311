"""The order of a rolling restart and its waits, on a fake platform."""

import json

import pytest
from click.testing import CliRunner

from corfu.errors import UsageError
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.deployment.older_files import with_image
from corfu.tools.cli.deployment.restart import restart
from corfu.tools.cli.deployment.rolling_restart import Output, RollingRestart, Service

REPLICAS = "sequencer-2", "sequencer-3", "sequencer-1"
FOREVER = float("inf")
RELEASE_5, RELEASE_6 = "0.1.1.dev20261231142953+g52516c6", "0.6.0.dev20270105205736+g833f009"


class FakePlatform:
    """A service needs 10 s to start. The status shows that it is down only after 2 s."""

    def __init__(self):
        self.names = ["console-1", "gateway-1", "storage-2", "storage-1", *sorted(REPLICAS)]
        self.now, self.leader, self.release = 0, 1, None
        self.events, self.lines, self.problems, self.outages = [], [], [], {}
        self.on_maintenance = lambda: Output(0, "", "")
        self.replica_2, self.more_status = {}, {"can_upgrade": False}
        self.version = {"version": "0.6.0"}

    def sleep(self, seconds):
        self.now += seconds

    def down(self, delay_s=0):
        return {name for name, (a, b) in self.outages.items() if a + delay_s <= self.now < b}

    def services(self):
        return [Service(e.split("-")[0], e, "host", e not in self.down()) for e in self.names]

    def install(self, release):
        self.release = release

    def restart(self, service):
        assert self.down() <= {service.name}
        self.events.append(service.name)
        self.outages[service.name] = self.now, FOREVER if self.release == "bad" else self.now + 10

    def process(self, service):
        if service.name in self.down():
            return None
        return str(self.now) if self.release == "crashing" else "running"

    def corfu(self, *words):
        if "status" not in words:
            self.events.append(" ".join(words[1:3]))
            return self.on_maintenance()
        member = {"address": "a:1", "up": True, "votes": True, "applied": 9} | self.version
        members = [member | {"id": id_} for id_ in (1, 2, 3)]
        members[1] |= self.replica_2
        status = {"leader": self.leader, "epoch": 1, "replicas": members, "drained": [7]}
        status |= {"cluster_id": "", "sync": "always", "segments": []}
        status |= {"units": [*members[:2], member | {"id": 7, "up": False}]}
        status |= {"wanted": {"chains": 1, "replicas": 2}}
        status |= {"problems": [*self.problems, *self.down(2)]}
        return Output(0, json.dumps(status | self.more_status), "")

    def roll(self, release=None, skipped=(), ignored=()):
        clock = {"now": lambda: self.now, "sleep": self.sleep}
        rolling = RollingRestart(
            platform=self, wait_s=60, ignored=ignored, report=self.lines.append, **clock
        )
        rolling.run(rolling.plan(skipped, release), release)


@pytest.fixture
def platform():
    return FakePlatform()


def test_replicas_come_first_with_the_leader_last_and_units_are_in_maintenance(platform):
    platform.roll()
    assert ", ".join(platform.events) == (
        "sequencer-2, sequencer-3, sequencer-1, start 1, storage-1, end 1, "
        "start 2, storage-2, end 2, gateway-1, console-1"
    )
    assert not platform.down()


@pytest.mark.parametrize(("release", "error"), [("bad", "not started"), ("crashing", "exited")])
def test_broken_release_stops_after_one_server_and_can_be_rolled_back(platform, release, error):
    for _ in range(2):
        with pytest.raises(CommandError, match=error):
            platform.roll(release)
    assert set(platform.events) == {"sequencer-2"}
    platform.roll("good")
    assert set(platform.events) > set(platform.names)


def test_problem_prevents_every_restart_unless_it_is_ignored_or_permanent(platform):
    platform.problems = ["lost: offset 3", "the archive is 2 h behind"]
    with pytest.raises(CommandError, match="after waiting for 1 min: the archive"):
        platform.roll()
    assert platform.events == []
    platform.roll(ignored=["behind"])


def add_problem(platform, code, subject):
    finding = {"code": code, "severity": "degraded", "subject": subject}
    platform.more_status.setdefault("findings", []).append(finding)
    platform.more_status.setdefault("problems", []).append(f"{subject}: {code}")


@pytest.mark.parametrize(
    ("code", "subject"),
    [
        ("service_stalled", "mirror east"),
        ("mirror_failing", "mirror east"),
        ("service_down", "backup s3://b"),
        ("service_down", "gateway gone:9092"),
        ("service_unreachable", "gateway a:9092"),
    ],
)
def test_problem_of_a_client_that_precedes_the_restart_is_only_reported(platform, code, subject):
    add_problem(platform, code, subject)
    platform.roll()
    assert set(platform.events) > set(platform.names)
    assert platform.lines[-1] == f"warning: the cluster is still degraded: {subject}: {code}"


def test_gateway_that_its_restart_has_broken_stops_the_others(platform):
    def restart_and_break(service):
        platform.events.append(service.name)
        if service.role == "gateway":
            add_problem(platform, "service_unreachable", "gateway a:9092")

    platform.restart = restart_and_break
    with pytest.raises(CommandError, match="gateway a:9092"):
        platform.roll()
    assert platform.events[-1] == "gateway-1"


def test_absent_archiver_prevents_every_restart(platform):
    add_problem(platform, "service_down", "archiver a:9720")
    with pytest.raises(CommandError, match="archiver a:9720"):
        platform.roll()
    assert platform.events == []


@pytest.mark.parametrize("state", [{"votes": False}, {"applied": 8}])
def test_replica_that_responds_but_is_catching_up_prevents_a_restart(platform, state):
    platform.replica_2 = state
    with pytest.raises(CommandError, match="replica 2 is catching up"):
        platform.roll()
    assert platform.events == []


@pytest.mark.parametrize("version", [{}, {"version": "0.1.0"}, {"version": RELEASE_5}])
def test_cluster_that_is_two_releases_behind_is_refused_before_any_change(platform, version):
    platform.version = version
    with pytest.raises(CommandError, match=r"0\.6: sequencer-1, .* storage-2\. .* servers stopped"):
        platform.roll("new")
    assert (platform.events, platform.release) == ([], None)


def test_old_gateway_and_archiver_are_named_in_the_refusal(platform):
    processes = [{"address": "a:1", "version": RELEASE_5}, {"address": "b:1", "version": RELEASE_6}]
    archive = {"store": None, "paused": False, "copies_wanted": 2}
    archive |= {"archivers": [each | {"complete": True} for each in processes]}
    platform.more_status = {"gateways": processes, "archive": archive}
    with pytest.raises(CommandError, match=r"0\.6: gateway a:1, archiver a:1\. "):
        platform.roll("new")


@pytest.mark.parametrize("version", [RELEASE_6, "0.6.0.dev0+s5e0c1a9", None])
def test_previous_release_and_unknown_versions_are_upgraded(platform, version):
    platform.version = {"version": version}
    platform.roll("new")
    assert set(platform.events) > set(platform.names)


@pytest.mark.parametrize(
    ("status", "remedy"),
    [
        ({"can_upgrade": True}, "first run `corfu sequencer upgrade` with that release's corfu"),
        ({"can_upgrade": None, "leader": None}, "wait until corfu status shows a leader"),
    ],
)
def test_new_release_is_refused_until_the_previous_upgrade_is_finished(platform, status, remedy):
    platform.more_status = status
    with pytest.raises(CommandError, match=f"{remedy}.*Nothing was restarted"):
        platform.roll("new")
    assert (platform.events, platform.release) == ([], None)
    platform.roll()
    assert set(platform.events) > set(platform.names)


def test_upgrade_can_be_resumed_or_reverted_under_a_leader_of_this_release(platform):
    platform.leader, platform.replica_2 = 2, {"version": "0.7.0.dev20270108113600+gff28cad"}
    platform.more_status = {"can_upgrade": True}
    platform.roll("previous")
    assert platform.release == "previous"


def test_server_without_a_service_is_an_error_unless_it_is_skipped(platform):
    platform.names.remove("storage-2")
    with pytest.raises(CommandError, match="no started service for storage-2:"):
        platform.roll("new")
    with pytest.raises(CommandError, match="cannot skip storage2"):
        platform.roll("new", ["storage2"])
    assert (platform.events, platform.release) == ([], None)
    platform.roll("new", ["storage-2"])


def test_unit_restarts_without_maintenance_only_while_the_others_are_up(platform):
    def refuse():
        platform.outages["storage-9"] = platform.now, platform.now + 20
        return Output(1, "", "too few units")

    platform.on_maintenance = refuse
    platform.roll(skipped=REPLICAS)
    assert platform.events[:4] == ["start 1", "storage-1", "start 2", "storage-2"]
    assert sum("too few units" in line for line in platform.lines) == 2


def test_maintenance_with_an_unknown_result_stops_and_names_the_remedy(platform):
    platform.on_maintenance = lambda: Output(4, "", "timed out")
    with pytest.raises(CommandError, match="timed out"):
        platform.roll(skipped=REPLICAS)
    assert platform.events == ["start 1"]
    assert "corfu maintenance end 1" in platform.lines[-1]


def test_new_image_changes_nothing_else_in_any_style_of_yaml():
    text = """# image: a:1
x-server: &server {image: &own a:1}
services:
  storage-1: {<<: *server, command: [corfu-storage, start]}
  owner:
    image: a:1  # pinned
  client: {image: *own}
  proxies: [{image: p}, {image: p}, {image: p, command: [proxy]}]
"""
    changed = text.replace("a:1}", '"b"}').replace("a:1  #", '"b"  #')
    assert with_image(text, "b", "file") == changed
    assert with_image(changed, "c", "file") == with_image(text, "c", "file")


@pytest.mark.parametrize("text", ["{image: a}", "{x: &a a, image: *a, command: [corfu]}", "a: ["])
def test_file_whose_image_cannot_be_changed_is_refused(text):
    with pytest.raises(UsageError, match=r"^file "):
        with_image(text, "b", "file")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--image a", "use --wheel with systemd"),
        ("--platform compose --image a;b", "not the name of an image"),
        ("--wheel other-1.whl", "not a wheel of corfu-log"),
        ("--wheel corfu_log-1.whl[kafka]", "corfu_log-1.whl does not exist"),
        ("--ignore=", "--ignore needs"),
        ("--ssh=", "the command is empty"),
    ],
)
def test_invalid_options_are_refused_before_the_file_is_read(options, error):
    result = CliRunner().invoke(restart, ["missing.toml", *options.split()])
    assert error in f"{result.output}{result.exception}"

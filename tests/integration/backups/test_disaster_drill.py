"""The disaster drill: a restore by time, a failover and a failback, with every kind of client."""

import contextlib
from datetime import UTC, datetime

import pytest

pytest.importorskip("pulsar")

from tests.integration.backups.drill import GROUPS, STREAMS, TABLES, Applications, named
from tests.integration.gateways import without_the_users_aws_settings  # noqa: F401
from tests.integration.running import (
    background,
    command,
    dev,
    environment,
    eventually,
    free_shape,
    remove_journals,
    require_no_traceback,
    succeeded,
)
from tests.stream_state import STATE_KINDS, StateAction

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(900)]

GATEWAYS = "--kafka-port", "0", "--kinesis-port", "0", "--pulsar-port", "0"


@contextlib.contextmanager
def site(folder, *options):
    """Run a cluster with keys and all gateways."""
    shape = () if folder.exists() else (*free_shape(), "--require-keys", "--journal-mb", "4")
    with dev(folder, *shape, *GATEWAYS, *options) as running:
        yield running
        assert running.stop() == 0
    require_no_traceback(folder)


def add_tenant(cluster):
    cluster.create_key("tenant", "ads", "--own ads.*")
    cluster.as_admin("key allow ads --read parcels --read visits")
    cluster.as_admin("key quota ads --produce 10M --partitions 5")


def mirror(source, target, *options):
    """Run a mirror that is named after its source until it has caught up. Return its output."""
    name, output = source.folder.name, target.folder / "mirror.out"
    output.write_text("")
    argv = command("mirror", "start", name, "--from", source.cluster, *options)
    keys = "--from-key", source.key_file("admin"), "--key", target.key_file("admin")
    with background([*argv, *keys], output, env=environment(target)) as process:
        eventually(output.read_text, lambda text: "caught up; following" in text or process.poll())
        assert process.poll() is None, output.read_text()
    return output.read_text()


def run_round(applications, n, *, may_repeat=()):
    """Write and consume round n, check the whole history, and return what the clients see."""
    applications.write(n)
    expected = named("b", *range(n)[-1:]) + named("a", n)
    for kind, received in applications.consume(n).items():
        assert [each for each in received if (kind, each) not in may_repeat] == expected, kind
    seen, rounds = applications.read(), range(n + 1)
    history, native = named("a b", *rounds), seen["native", "records"]
    assert native["carts"] == native["invoices"] == native["orders"] == native["visits"] == history
    assert native["sold"] == history[:-1]
    assert seen["native", "tables"] == {b"sold": b"%d" % (2 * n + 1), b"round-%d" % n: b"open"}
    assert applications.native.delayed_jobs() == named("delayed", *rounds)
    assert [data for topic, data in seen["kafka", "records"] if topic == "orders"] == history
    assert len(seen["kafka", "records"]) == len(history) + 10 * len(rounds)
    assert seen["kafka", "rights and quotas"][0] == ["ads.clicks", "parcels", "visits"]
    assert seen["pulsar", "Pulsar subscriptions"] == [["courier"], []]
    assert seen["kinesis", "Kinesis consumers"] == [["audit"], []]
    parcels = named("delayed a b", *rounds)
    assert seen["pulsar", "records"] == {"parcels": parcels, "scans": [True] * len(rounds)}
    assert seen["kinesis", "records"] == [(b"ada", data) for data in history]
    return seen


def take_over(cluster, expected, n, **options):
    """Compare what the clients see in a cluster with `expected`, and continue with round n."""
    with Applications(cluster) as applications:
        seen = applications.read()
        for key, value in expected.items():
            assert seen[key] == value, key
        return run_round(applications, n, **options)


def promote(cluster, name, expected, n):
    succeeded(cluster.with_key("admin", f"mirror promote {name} --yes"))
    # The Kafka group has stopped in the middle of a transaction, and gets all of it again.
    return take_over(cluster, expected, n, may_repeat=[("Kafka group offsets", b"a-%d" % (n - 1))])


def check_deletions(cluster, before):
    """Delete the streams of all interfaces, and compare the result with the declared treatments."""
    trim = f"stream trim jobs {succeeded(cluster.with_key('admin', 'tail'))} --dry-run"
    for line, status, text in (
        (trim, 0, "queue mailer holds stream jobs"),
        ("stream drop jobs", 2, "corfu queue drop mailer"),
        ("stream drop invoices", 2, "corfu group drop billing"),
        ("stream drop totals", 2, "is a table"),
        ("stream drop orders", 0, "but with its group offsets"),
        ("stream drop parcels --dry-run", 0, "the Pulsar subscription courier holds"),
        ("stream drop parcels --force", 0, "but with its subscriptions and schemas"),
        ("stream drop visits", 0, "but with its consumers"),
    ):
        done = cluster.with_key("admin", line)
        assert (done.returncode, text in done.stderr.decode()) == (status, True), done
    actions = {kind.name: kind.deletion.action for kind in STATE_KINDS}
    with Applications(cluster) as applications:
        for interface in ("kafka", "pulsar", "kinesis"):
            read = applications.by_interface[interface].read
            seen = eventually(read, lambda seen: "a-" not in str(seen["records"]))
            for kind in (each for each in seen if actions[each] is StateAction.KEPT):
                assert seen[kind] == before[interface, kind], (interface, kind)


def test_clients_continue_after_restore_failover_and_failback(tmp_path):
    backup = tmp_path / "backup"
    with site(tmp_path / "west", "--archive") as west:
        add_tenant(west)
        with site(tmp_path / "east", "--archive") as east, Applications(east) as applications:
            add_tenant(east)
            applications.create()
            run_round(applications, 0)
            east.as_admin("archive run")
            scratch = applications.native.log.stream("scratch")
            scratch.append(b"deleted by mistake")
            east.as_admin(f"backup create {backup}")
            before_deletion = run_round(applications, 1)
            time = datetime.now(UTC).isoformat()
            before_failure = run_round(applications, 2)
            east.as_admin(f"backup create {backup}")
            scratch.delete()
            east.as_admin(f"backup create {backup}")

            late, streams = applications.native.log.stream("late"), (*STREAMS, *TABLES, "late")
            late.append(b"copied")
            copied = "--streams", ",".join(streams), "--groups", ",".join(GROUPS)
            mirror(east, west, *copied, "--prefix", "")
            uncopied = late.append(b"not copied")

        with site(tmp_path / "restored", "--restore", str(backup), "--to", time) as restored:
            assert (
                succeeded(restored.with_key("admin", "read --stream scratch"))
                == "deleted by mistake\n"
            )
            assert restored.with_key(None, "tail").returncode != 0
            restored.create_key("tenant", "ads")
            # A native group's cursors are those of the restore point before round 1.
            repeated = [("group cursors", b"b-0"), ("group cursors", b"a-1")]
            take_over(restored, before_deletion, 2, may_repeat=repeated)

        before_failback = promote(west, "east", before_failure, 3)

        with site(tmp_path / "east") as east:
            assert str(uncopied) in mirror(west, east, "--failback", "east")
            check_deletions(east, promote(east, "west", before_failback, 4))
    remove_journals(tmp_path)

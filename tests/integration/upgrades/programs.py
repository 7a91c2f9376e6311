"""Runs the program of a release, from `released/`, with the two clusters that it needs."""

import contextlib
import json
import re
import runpy
import sys

from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.releases import RELEASED, on_free_ports
from tests.integration.running import (
    dev,
    eventually,
    program_output,
    remove_journals,
    require_no_traceback,
)
from tests.integration.store_release import CLUSTER, GATEWAYS, SERVERS_MAX, SOURCE

STEP_S_MAX = 600
"""The time limit for one step of a program."""


def features_of(release):
    """Return the features of a release's program, in the order in which to resume them.

    Deletions and the archive come last, because they evict what the others read from the units.
    """
    features = runpy.run_path(str(RELEASED / f"{release}_program.py"))["FEATURES"]
    return sorted(features, key=lambda name: (name == "archive", name == "deletions"))


def run_step(release, folder, *step, **options):
    argv = sys.executable, RELEASED / f"{release}_program.py", *step
    output = program_output(None, *argv, cwd=folder, seconds=STEP_S_MAX, **options)
    # Pulsar's client prints the refusals that the program expects.
    assert "all calls work" in output.splitlines()


def _start(folder, shape, *options, env):
    """Run the cluster in a folder on free ports. `shape` applies if the folder is new."""
    if folder.exists():
        return dev(on_free_ports(folder), *options, env=env)
    port = str(free_base_port(SERVERS_MAX))
    return dev(folder, "--base-port", port, *shape.split(), *options, env=env)


def problems_of(cluster):
    """Return the problems of the status, except that a stored mirror has not run for an hour."""
    done = cluster.with_key("admin", "status -o json")
    if not done.stdout:
        return [done.stderr.decode()]
    is_stale = re.compile(r"mirror \w+: its copies may have erased records, because it ").match
    return [each for each in json.loads(done.stdout)["problems"] if not is_stale(each)]


@contextlib.contextmanager
def clusters(folder, *options, env=None):
    """Run the two clusters that the program needs, and yield the main one and the source."""
    with (
        _start(folder / "source", SOURCE, env=env) as source,
        _start(folder / "cluster", CLUSTER, *GATEWAYS.split(), *options, env=env) as cluster,
    ):
        eventually(lambda: problems_of(cluster), lambda problems: not problems)
        yield cluster, source
        assert (cluster.stop(), source.stop()) == (0, 0)
    remove_journals(folder)
    require_no_traceback(source.folder)
    require_no_traceback(cluster.folder)

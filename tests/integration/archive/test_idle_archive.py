"""The idle archive of a cluster whose archiver is started by hand."""

import json
import re
import shlex
import subprocess

import pytest

from tests.integration.running import DEADLINE_S, command, corfu, environment, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def test_command_in_the_refusal_starts_the_archiver_that_a_deletion_needs(tmp_path):
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        check_deletion(cluster.cluster, tmp_path)


def check_deletion(cluster, folder):
    def run(line, status=0):
        done = corfu(*line.split(), cluster=cluster)
        assert done.returncode == status, done.stderr
        return (done.stderr if status else done.stdout).decode()

    (folder / "input").write_text("old\n")
    run(f"append --stream a {folder / 'input'}")
    run("archive on --when-needed --hot 5m")
    serve = shlex.split(re.search(r"`corfu (archive start .*)`", run("stream drop a --yes", 2))[1])
    arguments = command(*serve, "--listen", "127.0.0.1:0")
    with subprocess.Popen(
        arguments, cwd=folder, env=environment(None), stdout=subprocess.PIPE
    ) as archiver:
        try:
            assert archiver.stdout.readline().startswith(b"ready")
            run("stream drop a --dry-run")
            run("retention set --stream a --compact --dry-run")
            assert json.loads(run("archive show -o json"))["idle"]
            files = (each for each in folder.glob("corfu-archive/*") if each.name != "reserve")
            assert sum(each.stat().st_size for each in files) < 1 << 20
            run("stream drop a --yes")
            assert not run("read")
            assert json.loads(run("archive show -o json"))["hot_s"] == 300
        finally:
            archiver.terminate()
            archiver.wait(DEADLINE_S)

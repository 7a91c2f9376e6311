"""OpenTofu with Terraform's AWS provider manages a stream and a consumer, with a tenant's key.

The provider has only loopback endpoints, and its account, metadata and version lookups are off.
It pauses for 10 seconds after each change.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.integration.gateways import (
    ANY_PORT,
    gateway,
    kinesis_client,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.running import small_cluster
from tests.kafka import downloads

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba"),
]

STREAM, CONSUMER = "aws_kinesis_stream.orders", "aws_kinesis_stream_consumer.billing"


class Workspace:
    """A folder with `stream.tf` and its state."""

    def __init__(self, folder, endpoint, secret):
        self._folder, (self._program, plugins) = folder, downloads.opentofu()
        self._environment = {
            "PATH": os.defpath,
            "HOME": str(folder),
            "CHECKPOINT_DISABLE": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": "shop",
            "AWS_SECRET_ACCESS_KEY": secret,
            "TF_INPUT": "0",
            "TF_CLI_ARGS": "-no-color",
            "TF_VAR_endpoint": endpoint,
        }
        shutil.copy(Path(__file__).with_name("programs") / "stream.tf", folder)
        self.run("init", f"-plugin-dir={plugins}")

    def run(self, *words, status=0):
        options = {"cwd": self._folder, "env": self._environment, "timeout": 400, "text": True}
        done = subprocess.run([self._program, *words], capture_output=True, **options)
        assert done.returncode == status, done.stdout + done.stderr
        return done

    def apply(self, **variables):
        """Apply the configuration, and return the data sources of the stream and the consumer."""
        (self._folder / "terraform.tfvars.json").write_text(json.dumps(variables))
        self.run("apply", "-auto-approve")
        outputs = json.loads(self.run("output", "-json").stdout)
        return outputs["stream"]["value"], outputs["consumer"]["value"]


@pytest.fixture
def site(tmp_path, options):
    with small_cluster(tmp_path / "log", "--require-keys", *options) as cluster:
        cluster.create_key("writer", "gw")
        cluster.create_key("tenant", "shop", "--own shop.*")
        cluster.as_admin("key gateway add gw")
        with (
            gateway(cluster, "kinesis", *ANY_PORT, "--key", cluster.key_file("gw")) as (_, url),
            kinesis_client(url, "shop", cluster.secret("shop")) as kinesis,
        ):
            yield Workspace(tmp_path, url, cluster.secret("shop")), kinesis


@pytest.mark.parametrize("options", [("--archive",)])
def test_stream_is_created_changed_imported_and_destroyed(site):
    workspace, kinesis = site
    stream, _ = workspace.apply(shards=None)
    assert (stream["retention_period"], stream["tags"]) == (48, {"team": "shop"})
    stream, consumer = workspace.apply(shards=3, hours=24, record_kib=2048, tags={"a": "b"})
    assert (len(stream["open_shards"]), stream["retention_period"]) == (3, 24)
    assert stream["tags"] == consumer["tags"] == {"a": "b"}
    workspace.run("plan", "-detailed-exitcode")

    workspace.run("state", "rm", STREAM, CONSUMER)
    workspace.run("import", STREAM, stream["name"])
    workspace.run("import", CONSUMER, consumer["arn"])
    refused = workspace.run("apply", "-auto-approve", "-var=encryption=KMS", status=1)
    assert "0 to add, 1 to change, 0 to destroy" in refused.stdout
    assert "use the encryption type NONE" in " ".join(refused.stderr.split())
    workspace.run("destroy", "-auto-approve")
    assert kinesis.list_streams()["StreamNames"] == []


@pytest.mark.parametrize("options", [()])
def test_stream_is_created_and_destroyed_without_the_archive(site):
    workspace, kinesis = site
    assert workspace.apply()[0]["retention_period"] == 48
    workspace.run("plan", "-detailed-exitcode")
    workspace.run("destroy", "-auto-approve")
    assert kinesis.list_streams()["StreamNames"] == []

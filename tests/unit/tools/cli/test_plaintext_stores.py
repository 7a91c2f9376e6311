"""Commands refuse an S3 endpoint without TLS for a cluster with keys. No request is sent."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from corfu.errors import UsageError
from corfu.tools.cli.cluster import recover
from corfu.tools.cli.deployment.deploy_restore import choose_restore
from corfu.tools.cli.lifecycle import archive_rebuild, backup
from corfu.tools.cli.local import restoring
from tests.integration.s3 import use_endpoint

pytestmark = pytest.mark.rule("closed-by-default")

URL, REMEDY = "s3://shop", "AWS_ALLOW_HTTP=true"


@pytest.fixture(autouse=True)
def _endpoint(monkeypatch):
    use_endpoint(monkeypatch, 1)
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://192.0.2.1:9000")
    monkeypatch.setattr("corfu.tools.backup.stores.open_s3", lambda _: None)


async def test_backup_of_a_cluster_with_keys_is_read_only_with_consent(monkeypatch):
    point = SimpleNamespace(requires_keys=False)

    async def read_catalog(*_):
        return SimpleNamespace(points=lambda: [point])

    monkeypatch.setattr(backup, "read_catalog", read_catalog)
    await backup.open_backup(URL)
    point.requires_keys = True
    await backup.open_backup("folder")
    with pytest.raises(UsageError, match=REMEDY):
        await backup.open_backup(URL)
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    await backup.open_backup(URL)


async def test_deployment_with_keys_is_not_restored_into_the_endpoint():
    plan = SimpleNamespace(keys=True, archive_store=URL)
    with pytest.raises(UsageError, match=REMEDY):
        await choose_restore("folder", restoring.RestoreEnd(), plan, None, "systemd")


def test_local_cluster_with_keys_is_not_restored_from_the_endpoint():
    restore = restoring.local_restore(URL, restoring.RestoreEnd(), None, 1)
    with pytest.raises(UsageError, match=REMEDY):
        restore.prepare(SimpleNamespace(keys=True))


def test_salvage_of_units_with_keys_does_not_write_to_the_endpoint(monkeypatch):
    monkeypatch.setattr(recover, "open_units", lambda *_: SimpleNamespace(requires_keys=True))
    assert REMEDY in str(CliRunner().invoke(recover.salvage, [URL, "unit", "--yes"]).exception)


def test_rebuild_with_a_key_does_not_read_from_the_endpoint(monkeypatch):
    monkeypatch.setattr(archive_rebuild, "own_key", object)
    opts = SimpleNamespace(run=lambda work: backup.run(work(None)))
    with pytest.raises(UsageError, match=REMEDY):
        archive_rebuild.rebuild_archive(opts, URL, assumes_complete=False)

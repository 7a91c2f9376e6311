"""`corfu deploy restart --image` generates the files again, except those of the last release."""

import pytest
import yaml

from corfu.tools.cli.deployment import restart
from corfu.tools.cli.deployment.rolling_restart import RollingRestart
from tests.unit.tools.cli.deployment.cluster_files import both_platforms, three
from tests.unit.tools.cli.deployment.generated_files import generate, generate_with_last_release

pytestmark = both_platforms


@pytest.fixture(autouse=True)
def only_install(monkeypatch, tmp_path):
    """Restart no service, and give each machine a docker that has every image."""
    monkeypatch.setattr(RollingRestart, "run", lambda own, _, image: own.platform.install(image))
    monkeypatch.setattr(restart, "require_role", lambda *_: None)
    (docker := tmp_path / "bin/docker").parent.mkdir()
    docker.write_text("#!/bin/sh\n")
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(docker.parent), prepend=":")


def files(site):
    remote = site.root / "machines" if site.how == "compose" else site.folder
    return {file: file.read_text() for file in remote.rglob("*.yaml")}


def change_image(site, image):
    result = site.deploy("restart", "--image", image)
    assert result.exit_code == 0, (result.output, result.exception)


def refusal(site):
    before, result = files(site), site.deploy("restart", "--image", "corfu-log:2")
    assert result.exit_code
    assert files(site) == before
    return str(result.exception)


def test_files_are_generated_from_the_state_and_not_from_their_text(start, how):
    site = start(three('image = "corfu-log:1"'), how)
    site.apply(three('image = "corfu-log:1"', d="units = 1"))
    before = files(site)
    for file, text in before.items():
        file.write_text(f"{text}invalid: [")
    (site.root / "shop.toml").write_text(three('image = "corfu-log:2"  # new', d="units = 1"))
    change_image(site, "corfu-log:2")
    assert all("corfu-log:1" in text for text in before.values())
    assert files(site) == {k: v.replace("corfu-log:1", "corfu-log:2") for k, v in before.items()}


def test_changes_that_are_not_applied_are_refused(start, how):
    site = start(three(), how)
    (site.root / "shop.toml").write_text(three(d="units = 1"))
    assert "first run corfu deploy apply" in refusal(site)


def test_missing_inventory_and_that_of_another_cluster_are_refused(start, how, tmp_path):
    site = start(three(), how)
    (site.folder / "servers.json").unlink()
    assert "servers.json, which is missing" in refusal(site)
    (tmp_path / "other").mkdir()
    other, _ = generate(tmp_path / "other", three(), how)
    (other / "servers.json").rename(site.folder / "servers.json")
    assert "the folder belongs to cluster" in refusal(site)


@pytest.mark.more
def test_files_of_the_last_release_can_return_to_its_image(start, how):
    site = start(three('image = "corfu-log:1"'), how, generate_with_last_release)

    def documents():
        return {file: list(yaml.safe_load_all(text)) for file, text in files(site).items()}

    before = documents()
    change_image(site, "corfu-log:2")
    assert repr(documents()) == repr(before).replace("corfu-log:1", "corfu-log:2") != repr(before)
    change_image(site, "corfu-log:1")
    assert documents() == before

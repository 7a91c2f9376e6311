"""The package's version in each kind of source tree."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from corfu.deploy.packaging.versioning import project_version

ROOT = Path(__file__).parents[2]
TIME = "2030-01-02T03:04:05Z"

pytestmark = [
    pytest.mark.more,
    pytest.mark.skipif(shutil.which("git") is None, reason="needs git"),
    # setuptools-scm warns of shallow clones, and of a .git_archival.txt outside an archive.
    pytest.mark.filterwarnings("ignore:.*(is shallow|git archi)"),
]


def git(folder, *words, time=TIME):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.invalid")
    env = {**os.environ, "GIT_COMMITTER_DATE": time, "GIT_CONFIG_GLOBAL": os.devnull}
    return subprocess.check_output(["git", *identity, *words], cwd=folder, env=env, text=True)


def commit(folder, time=TIME):
    git(folder, "commit", "-q", "--allow-empty", "-m", "change", time=time)
    return Version(project_version(folder))


def archive(repository, folder):
    git(repository, "archive", "-o", f"{folder}.zip", "HEAD")
    shutil.unpack_archive(f"{folder}.zip", folder)
    return folder


@pytest.fixture
def repository(tmp_path):
    folder = tmp_path / "repository"
    (folder / "corfu").mkdir(parents=True)
    (folder / "corfu/log.py").write_text("one")
    for name in (".gitattributes", "pyproject.toml"):
        shutil.copy(ROOT / name, folder)
    # In an archive of this project, the placeholders of the real file are already replaced.
    if "$Format" not in (archival := (ROOT / ".git_archival.txt").read_text()):
        pytest.skip("needs a checkout")
    (folder / ".git_archival.txt").write_text(archival)
    git(folder, "init", "-q")
    git(folder, "add", ".")
    return folder


def test_later_commits_sort_higher_even_in_one_second_or_with_a_wrong_clock(repository):
    times = (TIME, TIME, "2001-01-01T00:00:00Z", "2030-02-01T00:00:00+01:00")
    versions = [commit(repository, time) for time in times]
    assert [each.dev for each in versions] == [
        20300102030405, 20300102030406, 20300102030407, 20300131230000,
    ]  # fmt: skip
    assert versions[0].base_version == "0.7.0"
    assert versions[-1].local == f"g{git(repository, 'rev-parse', 'HEAD')[:7]}"


def test_shallow_clone_and_archive_have_the_version_of_their_commit(repository, tmp_path):
    commit(repository)
    version = commit(repository, "2030-03-01T12:00:00-05:00")
    git(tmp_path, "clone", "-q", "--depth", "1", repository.as_uri(), "shallow")
    assert project_version(tmp_path / "shallow") == str(version)
    assert project_version(archive(repository, tmp_path / "archive")) == str(version)


def test_tag_names_a_release_that_sorts_between_its_neighbours(repository, tmp_path):
    before = commit(repository)
    commit(repository)
    git(repository, "tag", "v7.2.0")
    assert project_version(repository) == "7.2.0"
    assert project_version(archive(repository, tmp_path / "archive")) == "7.2.0"
    assert before < Version("7.2.0") < commit(repository) < Version("7.3.0")


def test_uncommitted_changes_give_another_version(repository):
    versions = {commit(repository)}
    for text in ("two", "three"):
        (repository / "corfu/log.py").write_text(text)
        versions.add(Version(project_version(repository)))
    assert len(versions) == 3


def test_copy_without_git_is_identified_by_its_sources(repository):
    shutil.rmtree(repository / ".git")
    first = project_version(repository)
    assert re.fullmatch(r"0\.7\.0\.dev0\+s[0-9a-f]{7}", first)
    (repository / "corfu/_native.so").write_text("built")
    assert project_version(repository) == first
    (repository / "corfu/log.py").write_text("two")
    assert project_version(repository) != first


def test_source_distribution_keeps_its_version(repository):
    version = commit(repository)
    shutil.rmtree(repository / ".git")
    (repository / "PKG-INFO").write_text(f"Name: corfu-log\nVersion: {version}\n")
    assert project_version(repository) == str(version)

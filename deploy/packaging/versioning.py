"""The version of the package, derived from git with setuptools-scm.

| Source | Version |
|---|---|
| A commit with the tag `v0.7.0` | `0.7.0` |
| Any other commit: a clone, a shallow clone or `git archive` | `0.7.0.dev20261226061205+gc61d85f` |
| The same with uncommitted changes | `0.7.0.dev20261226061205+gc61d85f.s5e0c1a9` |
| A source distribution | the version that it was built with |
| A copy without git metadata | `0.7.0.dev0+s5e0c1a9` |

The development number is the commit's time in UTC. The usual number, the distance from a tag, is
unknown in shallow clones and archives. `g` precedes the commit hash, and `s` a hash of the sources.
The variable `SETUPTOOLS_SCM_PRETEND_VERSION` overrides all of this.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import time
from datetime import datetime
from functools import partial
from pathlib import Path

from packaging.version import Version
from setuptools_scm import ScmVersion, get_version

LAST_RELEASE = Version("0.6.0")
"""Update this after tagging a release, because shallow clones and archives may lack the tag."""

_SOURCE_FOLDERS = ("archiver", "corfu", "deploy", "gateway", "sequencer", "storage_units", "tools")
_GENERATED_FOLDERS = {"__pycache__", "target"}
_HASH_DIGITS = 7


def project_version(root: Path) -> str:
    """Return the version of the source tree at `root`."""
    try:
        return get_version(
            root,
            fallback_root=root,
            version_scheme=partial(_public_part, root),
            local_scheme=partial(_local_part, root),
        )
    except LookupError:
        return f"{_release_after(LAST_RELEASE)}.dev0+s{_source_hash(root)}"


def _is_release(found: ScmVersion) -> bool:
    # setuptools-scm reports the tag 0.0 if there is none.
    return found.exact and Version(str(found.tag)) >= LAST_RELEASE


def _public_part(root: Path, found: ScmVersion) -> str:
    if _is_release(found):
        return str(found.tag)
    release = _release_after(max(Version(str(found.tag)), LAST_RELEASE))
    return f"{release}.dev{time.strftime('%Y%m%d%H%M%S', time.gmtime(_commit_time(root)))}"


def _local_part(root: Path, found: ScmVersion) -> str:
    if _is_release(found):
        return ""
    commit = f"+g{found.node.removeprefix('g')[:_HASH_DIGITS]}"
    return f"{commit}.s{_source_hash(root)}" if found.dirty else commit


def _release_after(version: Version) -> str:
    return f"{version.major}.{version.minor + 1}.0"


def _commit_time(root: Path) -> int:
    """Return the Unix time of the current commit, raised to be later than its known ancestors'.

    A rebase creates several commits in one second, and a committer's clock may be wrong. Git calls
    this the corrected commit date.
    """
    if not (root / ".git").exists():
        archival = (root / ".git_archival.txt").read_text()
        (date,) = re.findall(r"^node-date: (\S+)", archival, re.MULTILINE)
        return int(datetime.fromisoformat(date).timestamp())
    history = subprocess.check_output(
        ["git", "rev-list", "--timestamp", "--parents", "--topo-order", "--reverse", "HEAD", "--"],  # noqa: S607
        cwd=root,
        text=True,
    )
    times: dict[str, int] = {}
    for line in history.splitlines():
        seconds, commit, *parents = line.split()
        times[commit] = max([int(seconds), *(times[parent] + 1 for parent in parents)])
    return max(times.values())


def _source_hash(root: Path) -> str:
    digest = hashlib.sha256((root / "pyproject.toml").read_bytes())
    for folder in _SOURCE_FOLDERS:
        for path in sorted((root / folder).rglob("*")):
            name = path.relative_to(root)
            if (
                path.is_file()
                and path.suffix != ".so"
                and _GENERATED_FOLDERS.isdisjoint(name.parts)
            ):
                digest.update(bytes(name) + b"\0" + path.read_bytes())
    return digest.hexdigest()[:_HASH_DIGITS]


if __name__ == "__main__":
    print(project_version(Path.cwd()))  # noqa: T201

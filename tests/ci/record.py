"""The record of the full run: the commit at which each part has last passed."""

import json
import subprocess
from pathlib import Path

import click

FILE = Path("tests/ci/full_run.json")

COMMITS_MAX = 150


class Record:
    """The record of one checkout."""

    def __init__(self, root):
        self._root = root

    def changes_since(self, part):
        """Return the files that differ from the part's recorded commit. Fail if that is too old."""
        commit = self._commits().get(part)
        remedy = f"run `make test-full PARTS={part}`, and commit {FILE}"
        ancestors = self._git("rev-list", "HEAD")
        if commit not in ancestors:
            raise click.ClickException(f"the part {part} has no recorded run: {remedy}")
        if (age := len(self._git("rev-list", f"{commit}..HEAD"))) > COMMITS_MAX:
            raise click.ClickException(
                f"the part {part} last passed {age} commits ago, at most {COMMITS_MAX} are "
                f"allowed: {remedy}"
            )
        return self._differences(commit)

    def tested_commit(self):
        """Return the commit that a run would test, or None if there are uncommitted changes."""
        if self._differences("HEAD") - {str(FILE)}:
            return None
        return self._git("rev-parse", "HEAD")[0]

    def save(self, part, commit):
        self._write(self._commits() | {part: commit})

    def forget(self, part):
        """Remove a part that has failed, so that the gate fails until it passes again."""
        self._write({name: commit for name, commit in self._commits().items() if name != part})

    def _write(self, commits):
        (self._root / FILE).write_text(json.dumps(commits, indent=2, sort_keys=True) + "\n")

    def _commits(self):
        return json.loads((self._root / FILE).read_text())

    def _differences(self, commit):
        changed = self._git("diff", "--name-only", "--no-renames", commit, "--")
        return {*changed, *self._git("ls-files", "--others", "--exclude-standard")}

    def _git(self, *arguments):
        return subprocess.check_output(["git", *arguments], cwd=self._root, text=True).splitlines()

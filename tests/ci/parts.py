"""Divides the test files between the gate and the parts of the full run, as `parts.toml` says."""

import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).parents[2]


def matches(file, patterns):
    return any(fnmatchcase(file, pattern) for pattern in patterns)


@dataclass(frozen=True)
class Selection:
    """The test files and the shell scripts of one run."""

    files: tuple[str, ...]
    scripts: tuple[str, ...]


@dataclass(frozen=True)
class Parts:
    """The table in `parts.toml`, applied to some test files."""

    test_files: list[str]
    gate: list[str]
    unowned: list[str]
    parts: dict[str, dict[str, list[str]]]

    @classmethod
    def of_checkout(cls):
        found = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py"))
        return cls(found, **tomllib.loads(Path(__file__).with_name("parts.toml").read_text()))

    def part_of(self, file):
        """Return the part that must run if a file changes, or None if the gate is enough."""
        if matches(file, self.unowned) or (file in self.test_files and matches(file, self.gate)):
            return None
        return next(name for name, part in self.parts.items() if matches(file, part["files"]))

    def select(self, names):
        """Return what the named parts run. The name None stands for the gate's own files."""
        files = [file for file in self.test_files if self.part_of(file) in names]
        parts = [self.parts[name] for name in names if name is not None]
        scripts = [script for part in parts for script in part.get("scripts", ())]
        return Selection(tuple(files), tuple(scripts))

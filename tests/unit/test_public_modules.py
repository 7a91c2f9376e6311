"""The import paths that the docs show exist."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import corfu

API = (Path(__file__).parents[2] / "docs/reference/api.md").read_text()
SECTION = API.partition("\n## Public modules\n")[2].partition("\n## ")[0]
MODULES = dict(re.findall(r"^\| `([\w.]+)` \| `(\w+)` \|", SECTION, re.M))
PROGRAMS = re.findall(r"`python -m ([\w.]+)`", SECTION)


def python(*arguments, cwd):
    return subprocess.check_output([sys.executable, *arguments], cwd=cwd, text=True, timeout=100)


def test_section_is_parsed_completely():
    assert len(MODULES) == SECTION.count("\n| `") > 0
    assert len(PROGRAMS) == SECTION.count("python") > 0


@pytest.mark.parametrize(("path", "listed"), MODULES.items())
def test_documented_module_has_its_names(path, listed):
    module = importlib.import_module(path)
    if listed == "__all__":
        assert [name for name in module.__all__ if not hasattr(module, name)] == []
    else:
        assert getattr(module, listed) is getattr(corfu, listed)


@pytest.mark.more
@pytest.mark.parametrize(("path", "listed"), MODULES.items())
def test_documented_module_can_be_the_first_import(path, listed, tmp_path):
    """An import cycle fails only for some orders of imports."""
    python("-c", f"from {path} import {'*' if listed == '__all__' else listed}", cwd=tmp_path)


@pytest.mark.more
@pytest.mark.parametrize("path", PROGRAMS)
def test_documented_program_prints_its_help(path, tmp_path):
    assert "usage:" in python("-m", path, "--help", cwd=tmp_path).lower()


def test_documented_loggers_are_those_of_the_code(tmp_path):
    imports = "import logging, corfu.runtime.key_files, corfu.runtime.loggers"
    existing = python("-c", f"{imports}; print(*logging.root.manager.loggerDict)", cwd=tmp_path)
    listed = re.findall(r"`([\w.]+)`", SECTION.partition("logger names")[2].partition("\n\n")[0])
    assert listed == sorted(name for name in existing.split() if name.startswith("corfu"))

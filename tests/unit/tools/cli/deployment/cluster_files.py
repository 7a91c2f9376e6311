"""Test helpers: cluster files, and what applying them to a `Site` does."""

import pytest

both_platforms = pytest.mark.parametrize("how", ["compose", "kubernetes"])

SERVER = "replica = true, units = 1"
SERVICES = "gateway = true, kinesis = true, pulsar = true, console = true, backup = true"
SERVICES += ", mirrors = ['east']"
SERVICE_SETTINGS = """backup_store = "s3://bucket/backup"
mirrors.east = {from = "east:9700", streams = ["a"]}"""


def described(top="", **machines):
    top = top if "keys = " in top else f"keys = false\n{top}"
    return "\n".join([top, "[machines]", *(f"{h} = {{{text}}}" for h, text in machines.items())])


def three(top="", **more):
    return described(top, **dict.fromkeys("abc", SERVER) | more)


def refusal(site, text):
    site.changes.clear()
    result = site.attempt(text)
    assert result.exception.status == 2
    assert not site.changes
    return str(result.exception)


def archivers(site):
    return sorted(name for name in site.cluster.running if name.startswith("archiver"))

"""The environment that `corfu dev` passes to its command."""

from __future__ import annotations

import shutil

from corfu.tools.cli.local import dev


def test_command_finds_the_cluster_and_corfu_outside_of_its_environment(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    environment = dev._environment("127.0.0.1:9700")
    assert environment["CORFU_CLUSTER"] == "127.0.0.1:9700"
    assert environment["PATH"].startswith("/nowhere:"), "what is in PATH goes first"
    assert shutil.which("corfu", path=environment["PATH"])

"""The environment variable that turns the fast path off."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = "from corfu.fastpath import native; print(native() is not None)"


@pytest.mark.usefixtures("fast_path")
@pytest.mark.parametrize(
    ("variables", "enabled"),
    [
        ({}, True),
        ({"CORFU_FAST_PATH": "off"}, False),
        ({"CORFU_FAST_PATH": ""}, True),
        ({"CORFU_FAST_PATH": "on"}, True),
    ],
)
def test_fast_path_is_used_unless_the_variable_is_off(variables, enabled):
    inherited = {name: value for name, value in os.environ.items() if name != "CORFU_FAST_PATH"}
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM], env=inherited | variables, text=True
    )
    assert output.strip() == str(enabled)

"""The environment variables that turn the fast path off."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

VARIABLES = ("CORFU_FAST_PATH", "CORFU_LANE")
PROGRAM = "from corfu.fastpath import native; print(native() is not None)"


@pytest.mark.usefixtures("fast_path")
@pytest.mark.parametrize(
    ("variables", "enabled"),
    [
        ({}, True),
        ({"CORFU_FAST_PATH": "off"}, False),
        ({"CORFU_LANE": "off"}, False),
        ({"CORFU_FAST_PATH": "", "CORFU_LANE": "off"}, False),
        ({"CORFU_FAST_PATH": "on", "CORFU_LANE": "off"}, True),
        ({"CORFU_FAST_PATH": "off", "CORFU_LANE": "on"}, False),
    ],
)
def test_either_variable_turns_the_fast_path_off_and_the_new_name_wins(variables, enabled):
    inherited = {name: value for name, value in os.environ.items() if name not in VARIABLES}
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM], env=inherited | variables, text=True
    )
    assert output.strip() == str(enabled)

"""Test helpers: generates a deployment, and reads its service files."""

import re
from pathlib import Path

from click.testing import CliRunner

from corfu.tools.cli.deployment.deploy import init

ROOT = Path(__file__).parents[5]


def generate(tmp_path, text, how, *options):
    (tmp_path / "shop.toml").write_text(text)
    result = CliRunner().invoke(init, [str(tmp_path / "shop.toml"), "--platform", how, *options])
    assert result.exit_code == 0, result.output
    return tmp_path / "shop", result.stdout


def service_command(service, environment, name):
    start = re.findall(r"^ExecStart=(.+)", service.read_text(), re.MULTILINE)[-1]
    options = re.search(r"^CORFU_OPTIONS=(.*)", environment.read_text(), re.MULTILINE)[1]
    return start.replace("%i", name).replace("$CORFU_OPTIONS", options).split()

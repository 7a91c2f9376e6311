"""Test helpers: generates a deployment, and reads its service files."""

import re
from pathlib import Path

from click.testing import CliRunner

from corfu.tools.cli.deployment.deploy import init
from corfu.tools.cli.deployment.deploy_file import PLATFORMS, create_deployment
from corfu.tools.cli.deployment.programs import Access
from tests.integration.releases import old_environment
from tests.integration.running import command, program_output

ROOT = Path(__file__).parents[5]


def generate(tmp_path, text, how, *options):
    (tmp_path / "shop.toml").write_text(text)
    result = CliRunner().invoke(init, [str(tmp_path / "shop.toml"), "--platform", how, *options])
    assert result.exit_code == 0, result.output
    return tmp_path / "shop", result.stdout


def generate_with_last_release(tmp_path, text, how, *options):
    (tmp_path / "shop.toml").write_text(text)
    argv = command("deploy", "init", tmp_path / "shop.toml", "--platform", how, *options)
    return tmp_path / "shop", program_output(None, *argv, env=old_environment())


def write_plan(plan, how, folder, source=None):
    """Generate the files of a plan as it is, without the defaults of a new deployment."""
    create_deployment(PLATFORMS[how](plan, folder, Access()), folder, source)


def service_command(service, environment, name):
    start = re.findall(r"^ExecStart=(.+)", service.read_text(), re.MULTILINE)[-1]
    options = re.search(r"^CORFU_OPTIONS=(.*)", environment.read_text(), re.MULTILINE)[1]
    return start.replace("%i", name).replace("$CORFU_OPTIONS", options).split()

"""The settings page lists exactly the environment variables that the source uses."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("archiver", "corfu", "gateway", "sequencer", "storage_units", "tools")
OWN_NAME = r"\b(?:CORFU_[A-Z_]+|KINESALITE\b)"
OTHER_NAME = r'(?:environ\.get\(|environ\[|getenv\(|envvar=|_VARIABLE = |(?="AWS_))"([A-Z0-9_]+)"'
UNLISTED = {
    "PATH",
    "PYTHONUNBUFFERED",
    # The nemesis removes these for its own boto3 client.
    "AWS_",
}


def text_of(*patterns):
    return "\n".join(path.read_text() for pattern in patterns for path in ROOT.glob(pattern))


def test_settings_page_lists_the_environment_variables_of_the_source():
    source = text_of("setup.py", *(f"{package}/**/*.py" for package in PACKAGES))
    used = set(re.findall(OTHER_NAME, source))
    used.update(re.findall(OWN_NAME, source + text_of("deploy/systemd/*.service", "tests/**/*.py")))
    section = text_of("docs/reference/settings.md").partition("## Environment variables")[2]
    assert set(re.findall(r"`([A-Z][A-Z0-9_]+)[`=]", section)) == used - UNLISTED

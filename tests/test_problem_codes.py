"""The codes of problems: each is in the manual and in use, and the alert rules name no others."""

import re
from pathlib import Path

from corfu.health.problems import ProblemCode

ROOT = Path(__file__).parent.parent


def test_manual_lists_every_code():
    page = (ROOT / "docs/reference/problems.md").read_text()
    listed = re.findall(r"^\| `\w+` \| (?:outage|degraded|note) \|.*", page, re.MULTILINE)
    rows = [f"| `{each.label}` | {each.severity.label} | {each.meaning} |" for each in ProblemCode]
    assert [each for each in rows if each not in listed] == [], "add these rows"
    assert [each for each in listed if each not in rows] == [], "remove these rows"


def test_every_code_has_a_check():
    paths = [
        path
        for name in ("corfu/health", "corfu/admin", "tools/cli")
        for path in (ROOT / name).rglob("*.py")
    ]
    used = {name for path in paths for name in re.findall(r"ProblemCode\.(\w+)", path.read_text())}
    assert ProblemCode.__members__.keys() - used == set()


def test_no_code_is_an_alias_of_another():
    assert len(ProblemCode.__members__) == len(ProblemCode)


def test_alert_rules_name_only_existing_codes():
    rules = (ROOT / "deploy/prometheus/alerts.yaml").read_text()
    named = {code for each in re.findall(r'\bcode[!=~]+"(.*?)"', rules) for code in each.split("|")}
    assert named
    assert named <= {each.label for each in ProblemCode}

"""Gateway levels: the versions of the rules by which the gateway state is computed from the log.

All gateways must derive the same state, so a release that changes these rules adds a level, and
follows the old rules until a `RaiseLevel` command has been applied. The level is the counterpart of
Kafka's `metadata.version`. docs/reference/formats.md lists what each level adds.
"""

from __future__ import annotations

import re

from corfu.messages import CUT_OFF_SUFFIX, MEMBER_LABEL_MAX

FIRST_LEVEL = 1
"""The level of gateways, checkpoints and commands that name none."""

LATEST_LEVEL = 2
"""The highest level that this release supports, and the one at which a new cluster starts."""

UPGRADE_ADVICE = "upgrade corfu-log on all gateways, and then run `corfu gateway upgrade`"

_LABEL = re.compile(r"(.*) level=([0-9]+)(?: .*)?")


def member_label(name: str) -> str:
    """Return a gateway's label in the gateways' group: its name and the level that it supports."""
    suffix = f" level={LATEST_LEVEL}"
    return name[: MEMBER_LABEL_MAX - len(suffix + CUT_OFF_SUFFIX)] + suffix


def parse_label(label: str) -> tuple[str, int]:
    """Return the name and the highest supported level of the gateway with this label."""
    found = _LABEL.fullmatch(label)
    return (found[1], int(found[2])) if found else (label, FIRST_LEVEL)

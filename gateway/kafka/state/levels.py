"""Gateway levels: the versions of the rules by which the gateway state is computed from the log.

All gateways must derive the same state, so a release that changes these rules adds a level, and
replay follows the old rules up to a `RaiseLevel` command. A gateway raises the level before it
registers, so only replay sees one below `COMPATIBLE_LEVEL`. The level is the counterpart of
Kafka's `metadata.version`. docs/internals/formats.md lists what each level adds.
"""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.kafka_gateways import LABEL_PATTERN
from corfu.messages import MEMBER_LABEL_MAX

FIRST_LEVEL = 1
"""The level of checkpoints and commands that name none."""

COMPATIBLE_LEVEL = 3
"""The level of a cluster that can still return to the previous release."""

LATEST_LEVEL = 4
"""The highest level that this release supports."""


def member_label(name: str, listeners: Sequence[str] = ()) -> str:
    """Return a gateway's label in the gateways' group.

    It has the gateway's name, the level that it supports, and its listeners' titles if they fit.
    """
    suffix, room = f" level={LATEST_LEVEL}", MEMBER_LABEL_MAX
    label = name[: room - len(suffix)] + suffix
    longer = f"{label} listeners={','.join(listeners)}"
    return longer if listeners and len(longer) <= room else label


def level_in_label(label: str) -> int:
    """Return the highest level that the gateway with this label supports."""
    found = LABEL_PATTERN.fullmatch(label)
    return int(found[2]) if found else FIRST_LEVEL

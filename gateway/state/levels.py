"""Gateway levels: the versions of the rules by which the gateway state is computed from the log.

All gateways must derive the same state, so a release that changes these rules adds a level, and
follows the old rules until a `RaiseLevel` command has been applied. The level is the counterpart of
Kafka's `metadata.version`. docs/reference/formats.md lists what each level adds.
"""

from __future__ import annotations

FIRST_LEVEL = 1
"""The level of gateways, checkpoints and commands that name none."""

LATEST_LEVEL = 2
"""The highest level that this release supports, and the one at which a new cluster starts."""

UPGRADE_ADVICE = "upgrade corfu-log on all gateways, and then run `corfu gateway upgrade`"

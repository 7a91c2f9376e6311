"""Planted bugs in mirrors and their promotion."""

from __future__ import annotations

from corfu.tools.mirror import groups, queues
from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.creation import MirrorCreator
from corfu.tools.mirror.positions import PositionMap
from corfu.tools.mirror.store import MirrorStore

from .transactions import COMPACTED, SMALL, one_edit_bug, transaction_options


def mirror_options(**changes):
    """Return the options of a short run with a standby that is promoted."""
    return transaction_options(**SMALL | {"mirror": "standby", "transact_gap_s": 0.03} | changes)


def _bug(*arguments, **changes):
    return one_edit_bug(*arguments, mirror_options(**changes))


BUGS = (
    _bug(
        "mirror-without-condition",
        "A mirror commits although another process has moved the cursor.",
        *(MirrorStore, "_check_state", "!= self.state:", "!= self.state and planted(False):"),
    ),
    _bug(
        "mirror-not-fenced",
        "A mirror continues after its promotion.",
        *(MirrorCreator, "checked", "is not None:", "is not None and planted(False):"),
    ),
    _bug(
        "mirror-copies-copies",
        "A mirror accepts a source stream that another mirror writes.",
        *(MirrorCreator, "_refuse_copies", "is not None:", "is not None and planted(False):"),
        mirror="two-way",
    ),
    _bug(
        "mirror-stores-idle-cursors",
        "A mirror stores a group's cursors whenever they move, so opposite mirrors are never idle.",
        *(Mirror, "_has_changed", "min(r[2], end)", "planted(r[2])"),
        mirror="two-way",
    ),
    _bug(
        "mirror-splits-entries",
        "A mirror commits each record separately.",
        *(Mirror, "_copy_range"),
        "await self._commits.put(partial(self._copy, records, own, batch.reached))",
        "for each in planted(records): "
        "await self._commits.put(partial("
        "self._copy, [each], own, Position(each.position.offset, each.position.index + 1)))",
    ),
    _bug(
        "mirror-passes-gap",
        "A mirror continues past a tombstone that compaction has dropped.",
        *(Mirror, "_copy_range", "TombstoneCheck.ALL", "planted(TombstoneCheck.NONE)"),
        **COMPACTED,
    ),
    _bug(
        "mirror-cursors-ahead-of-outputs",
        "A mirror stores a group's cursors before it has copied the records below the tail.",
        *(Mirror, "_step", "began, tail = "),
        "await put(partial(self._store_groups, planted(self._source_groups)))\n    began, tail = ",
    ),
    _bug(
        "promotion-rounds-up",
        "A promotion translates a position to the end of the commit that has copied it.",
        *(
            PositionMap,
            "_search",
            "[nearest], target)",
            "[nearest], planted(after(commit.pairs[-1].target)))",
        ),
    ),
    _bug(
        "promotion-without-done-rows",
        "A promotion translates only the group's cursors.",
        *(groups, "_raise_done_rows", "in rows:", "in planted([]):"),
    ),
    _bug(
        "promotion-without-parked-jobs",
        "A promotion translates only a queue's cursors.",
        *(queues, "_translate", "return cursor, parked,", "return cursor, planted({}),"),
        queue_workers=2,
        queue_mirror=True,
        transactors=0,
        mirror="off",
    ),
)

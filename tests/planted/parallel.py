"""Planted bugs in parallel persistence: tentative entries and the notices that confirm them."""

from __future__ import annotations

from corfu.storage_units.handlers.notices import NoticeHandler
from corfu.storage_units.handlers.selection import Selector
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.storage_units.storage.recovery import Replayer
from corfu.storage_units.storage.store import Store
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency

from .bug import Bug, sim_options
from .planting import edit

_POWER_CUTS = sim_options(
    parallel_persist=True,
    fault_gap_s=0.12,
    kinds=("power_cut", "power_cut_all"),
    append_gap_s=0.005,
    read_gap_s=0.003,
    latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
)
_POWER_CUTS_THREE_UNITS = sim_options(
    parallel_persist=True,
    units_per_chain=3,
    fault_gap_s=0.12,
    kinds=("power_cut",),
    append_gap_s=0.005,
    latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
)

BUGS = (
    Bug(
        name="tentative-entry-read",
        broken="A read returns a tentative entry, not yet known to be durable upstream.",
        edits=(
            edit(
                Selector,
                "select",
                (
                    "State.DATA if offset in tentative else state_of(offset)",
                    "State.DATA if planted.when(offset in store.tentative) else state_of(offset)",
                ),
            ),
            edit(
                Selector,
                "_entry",
                (
                    "if offset in tentative and offset in store.tentative:",
                    "if offset in store.tentative:",
                ),
            ),
        ),
        options=_POWER_CUTS,
    ),
    Bug(
        name="notice-before-own-fsync",
        broken="A unit forwards a notice, or acknowledges a write, before its own fsync.",
        edits=(
            edit(
                NoticeHandler,
                "_queue_confirmations",
                (
                    "self.confirmations.put(entry.commit,",
                    "self.confirmations.put(planted(-1),",
                ),
            ),
        ),
        options=_POWER_CUTS_THREE_UNITS,
    ),
    Bug(
        name="flag-of-the-sender-alone",
        broken="A unit confirms an entry once it is durable locally, ignoring upstream units.",
        edits=(
            edit(
                WriteHandler,
                "_store_tentative",
                (
                    "digest = entry_digest(message.entry)",
                    "if planted.when(position.next is not None):\n"
                    "        self._notices.confirm_later(message, position)\n"
                    "    digest = entry_digest(message.entry)",
                ),
            ),
        ),
        options=_POWER_CUTS_THREE_UNITS,
    ),
    Bug(
        name="tentative-taken-for-held-at-restart",
        broken="A restarted unit treats tentative entries as confirmed.",
        edits=(
            edit(
                Replayer,
                "_replay_data",
                (
                    "tentative = bool(header.flags & FLAG_TENTATIVE)",
                    "tentative = not planted.when(bool(header.flags & FLAG_TENTATIVE)) and False",
                ),
            ),
        ),
        options=_POWER_CUTS,
    ),
    Bug(
        name="tentative-not-told-to-the-leader",
        broken="A restarted unit does not report its tentative entries to the leader.",
        edits=(
            edit(
                Store,
                "blocks",
                (
                    "*self.tentative.offsets()",
                    "*planted(())",
                ),
            ),
        ),
        options=_POWER_CUTS_THREE_UNITS,
    ),
)

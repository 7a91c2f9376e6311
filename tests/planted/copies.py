"""Planted bugs that give up a good copy, or bring back old data. Each names its protocol rule."""

from __future__ import annotations

from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.worker import recut
from corfu.archiver.worker.rewriter import Rewriter
from corfu.sequencer.handlers.outdated_state import OutdatedStateGuard
from corfu.sequencer.leader import bounds, eviction_limits
from corfu.sequencer.leader.eviction_verifier import EvictionVerifier
from corfu.sequencer.leader.trim import OffsetCloser
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import departures
from corfu.sequencer.units import last_copies

from .archive import archive_options
from .bug import Bug, sim_options
from .planting import edit

_LIGHT = {
    "replicas": 1,
    "clients": 1,
    "appenders": 1,
    "append_gap_s": 0.2,
    "read_gap_s": 0.4,
    "seconds": 0.5,
    "fault_gap_s": 1.0,
    "audits_copies": True,
}
_DEAD_CHAIN = sim_options(**_LIGHT, chains=2, final_kinds=("restart_beside_dead_chain",))
_LOST_FILE = archive_options(seconds=0.5, settle_s=20.0, final_kinds=("unevicted_file_lost",))

_NO_REPEATED_CUT = edit(
    recut.Recutter, "step", ("if is_on_units(view.status, file):", "if planted(False):")
)

_UNITS_IGNORED = edit(
    ReplicaCore,
    "may_found_cluster",
    ("if ahead := self.units_ahead():", "if (ahead := self.units_ahead()) and not planted():"),
)

BUGS = (
    Bug(
        name="blank-majority-founds-cluster",
        broken="Blank replicas vote although the units have an epoch (units-confirm-new-cluster).",
        edits=(_UNITS_IGNORED,),
        options=sim_options(**_LIGHT | {"replicas": 3}, final_kinds=("blank_majority",)),
    ),
    Bug(
        name="blank-replica-serves-directory",
        broken="Every leader assigns stream ids, even with a blank folder (no-second-cluster).",
        edits=(
            _UNITS_IGNORED,
            edit(
                OutdatedStateGuard,
                "guarding",
                ("not self._may_serve(message)", "not (self._may_serve(message) or planted())"),
            ),
        ),
        options=sim_options(**_LIGHT, replica_counts=(3,), final_kinds=("blank_first_replica",)),
    ),
    Bug(
        name="dead-chain-stops-closing",
        broken="No offset is closed while any chain is down (live-chains-close).",
        edits=(
            edit(
                OffsetCloser,
                "run",
                (
                    "target > self._reached",
                    "target > self._reached and not (self._unsealed and planted())",
                ),
            ),
        ),
        options=_DEAD_CHAIN,
    ),
    Bug(
        name="last-copy-unused",
        broken="A unit that has left a dead chain never serves its copies (last-copy-serves).",
        edits=(edit(last_copies, "with_last_copies", ("copies.append(part)", "planted()")),),
        options=_DEAD_CHAIN,
    ),
    Bug(
        name="bound-ends-at-closed",
        broken="A dropped unit discards all entries at open offsets (bound-covers-held).",
        edits=(edit(bounds, "_held_until", ("if reply is None:", "if planted(True):")),),
        options=_DEAD_CHAIN,
    ),
    Bug(
        name="eviction-without-file",
        broken="A deletion evicts records whose file no archiver has read (evict-only-intact).",
        edits=(
            edit(
                EvictionVerifier,
                "verified_mark",
                ("wanted <= start", "wanted <= start or planted()"),
            ),
        ),
        options=_LOST_FILE,
    ),
    Bug(
        name="lost-file-not-cut-again",
        broken="A lost file is not written again from the units (archive-is-derived).",
        edits=(_NO_REPEATED_CUT,),
        options=_LOST_FILE,
    ),
    Bug(
        name="unevicted-offsets-abandoned",
        broken="A lost file is given up although the units have its offsets (archive-is-derived).",
        edits=(
            _NO_REPEATED_CUT,
            edit(Rewriter, "abandon", ("view.status.trim_mark", "planted(view.manifest.end)")),
        ),
        options=archive_options("file_abandoned", hot_s=2),
    ),
    Bug(
        name="eviction-with-few-archivers",
        broken="`--hot` evicts with fewer archivers than a chain has units (one-number-of-copies).",
        edits=(
            edit(eviction_limits, "replicated_until", ("return _NOTHING", "planted()")),
            edit(EvictionVerifier, "_mark_of", ("max(1, copies)", "1")),
        ),
        options=archive_options(units_per_chain=2, accept_few_archivers=False),
    ),
    Bug(
        name="retired-archiver-forgotten",
        broken="The cluster forgets a retired archiver after its grace period (gone-stays-gone).",
        edits=(
            edit(departures, "record_departures", ("old.members if", "planted(old.active) if")),
        ),
        options=archive_options(
            archivers=2,
            archiver_changes=1,
            seconds=0.5,
            sequencer=SequencerSettings(hole_sweep_s=0.1, sample_s=0.5, archiver_grace_s=5.0),
            final_kinds=("retired_archiver_returns",),
        ),
    ),
    Bug(
        name="rebuild-ignores-dropped-tables",
        broken="A rebuild from old files names no forgotten table (erased-stays-erased).",
        edits=(edit(ManifestRebuild, "_maybe_erased", ("(evicted - existing)", "planted(set())")),),
        options=archive_options(
            seconds=0.5,
            limits=("messages.archive.STATES_PER_MESSAGE_MAX=2",),
            final_kinds=("old_archive_restored",),
        ),
    ),
    Bug(
        name="rebuild-ignores-erasures",
        broken="A rebuild from old files names no stream with an erasure (erased-stays-erased).",
        edits=(edit(ManifestRebuild, "_from_files", ("*erased}", "*planted(())}")),),
        options=archive_options(seconds=0.5, final_kinds=("old_archive_restored",)),
    ),
)

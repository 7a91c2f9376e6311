"""Every limit of the replicated state is reported by `corfu status`, or needs no warning."""

import re
from pathlib import Path

from corfu.cluster.limits import ClusterLimit

ROOT = Path(__file__).parent.parent
STATE_MACHINES = "sequencer/state/*.py", "gateway/kafka/state/*.py"
REPORTERS = "sequencer/handlers/limits.py", "gateway/kafka/broker/partition_report.py"

NOT_REPORTED = {
    "It limits one request, or the settings of one object": """
        ARCHIVE_TEXT_MAX CELL_BYTES_MAX COMMAND_BYTES_MAX ENTRY_BYTES_MAX EXTENT_BYTES_MAX
        GROUP_STREAMS_MAX LISTENERS_MAX METADATA_MAX NODE_MAX REPLICAS_MAX RIGHTS_PER_MESSAGE_MAX
        CHAIN_UNITS_MAX MEMBER_LABEL_MAX TIMEOUT_MS_MAX WINDOW_OFFSETS_MAX""",
    "Nothing is refused: the excess is dropped, split or delayed": """
        DEFERRED_BYTES_MAX DROPPED_MAX EPOCH_MAX HISTORY_BYTES_MAX HISTORY_MAX LISTED_MAX
        LONG_RUNS_MAX NAMED_MAX OPEN_OFFSETS_MAX PAGE_EXTENTS_MAX PRODUCERS_MAX RECENT_BATCHES_MAX
        RECENT_MAX OUTCOMES_MAX REMOVED_MAX PAUSE_MS_MAX SAMPLES_MAX STEP_S_MAX SUBJECTS_MAX""",
    "It cannot be reached": "OFFSET_MAX SKIP_END_MAX SKIPPED_FLOOR_MAX",
}


def limits_in(patterns):
    texts = [path.read_text() for pattern in patterns for path in ROOT.glob(pattern)]
    assert len(texts) >= len(patterns)
    return set(re.findall(r"\b_?([A-Z][A-Z_]*_MAX)\b", "".join(texts)))


def test_each_limit_of_a_state_machine_is_reported_or_exempt():
    exempt = set(" ".join(NOT_REPORTED.values()).split())
    missing = limits_in(STATE_MACHINES) - limits_in(REPORTERS) - exempt
    assert not missing, "add a ClusterLimit for each, or list it in NOT_REPORTED"


def test_each_reported_limit_is_documented():
    text = (ROOT / "docs/reference/limits.md").read_text()
    assert [each.label for each in ClusterLimit if f"`{each.label}`" not in text] == []

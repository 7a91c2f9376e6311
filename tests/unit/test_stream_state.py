"""Every place that stores a stream's state has a declared treatment in every procedure."""

import re
from collections import Counter
from pathlib import Path

from corfu import messages
from corfu.archiver.files.manifest import Manifest
from corfu.formats.labels import _Column
from corfu.gateway.core.kinesis_rows import StreamRow
from corfu.gateway.core.pulsar_rows import NamespaceRow, TopicRow
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import Partition
from corfu.gateway.kafka.state.topics import Topic
from corfu.messages import Shape, StreamState
from corfu.messages.transactions import _INTERNAL_PREFIXES
from corfu.sequencer.state.directory import Kind
from tests.stream_state import CLUSTER_STATE, STATE_KINDS

ROOT = Path(__file__).parents[2]
PROCEDURES = ("backup", "restore", "mirror", "promotion", "deletion")
STRUCTURES = (
    *(StreamState, Shape, Manifest, GatewayState, Topic, Partition),
    *(TopicRow, NamespaceRow, StreamRow),
)


def internal_names():
    """Return the names, or the prefixes of the names, of internal streams, tables and groups."""
    constants = [each for each in vars(messages).values() if isinstance(each, str)]
    names = {each for each in constants if re.fullmatch(r"[a-z]+:[a-z.]*", each)}
    for file in (*ROOT.glob("gateway/**/*.py"), *ROOT.glob("corfu/messages/*.py")):
        for protocol, rest in re.findall(r"\{(KINESIS|PULSAR)_PREFIX\}([a-z.]+)", file.read_text()):
            names.add(f"{protocol.lower()}:{rest}")
    # Each table of a gateway is declared by its own name.
    return {*names, *_INTERNAL_PREFIXES} - {messages.KINESIS_PREFIX, messages.PULSAR_PREFIX}


def stored_places():
    fields = [(each.__name__, field) for each in STRUCTURES for field in each.__struct_fields__]
    return {
        *(f"directory.{each.name}" for each in Kind),
        *(f"column.{each.name}" for each in _Column),
        *(f"{structure}.{field}" for structure, field in fields if field != "format"),
        *internal_names(),
    }


def table_row(kind):
    treatments = [getattr(kind, procedure) for procedure in PROCEDURES]
    cells = [f"{each.action.value} {each.detail}".strip() for each in treatments]
    return f"| {' | '.join([kind.name, *cells])} |"


def test_every_stored_place_is_declared_once():
    declared = " ".join([CLUSTER_STATE, *(kind.stored_in for kind in STATE_KINDS)]).split()
    assert Counter(declared) == Counter(stored_places()), "declare it in tests/stream_state.py"


def test_manual_states_every_treatment_of_every_kind():
    page = (ROOT / "docs/operate/backups.md").read_text()
    table = page.partition("|---|---|---|---|---|---|\n")[2].partition("\n\n")[0]
    assert table.splitlines() == [table_row(kind) for kind in STATE_KINDS]

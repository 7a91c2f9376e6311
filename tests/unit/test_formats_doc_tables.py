"""The tables of docs/internals/formats.md match the sizes, fields and numbers in the code."""

from __future__ import annotations

import enum
import re
import struct
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import corfu.archiver.stores.identity
import corfu.cluster.goals
import corfu.cluster.layout
import corfu.embedded.folder
import corfu.embedded.group_file
import corfu.embedded.names
import corfu.embedded.store
import corfu.formats.archived_entry
import corfu.formats.entry
import corfu.journal.format
import corfu.journal.state
import corfu.link.control
import corfu.messages
import corfu.sequencer.paxos.storage
import corfu.sequencer.state.model
import corfu.storage_units.storage.identity
import corfu.storage_units.storage.index_file
import corfu.storage_units.storage.records
import corfu.storage_units.storage.state
import corfu.types
from corfu import codec, config
from corfu.embedded.disk_reserve import RESERVE_NAME
from corfu.embedded.manifest import MANIFEST_NAME, segment_name
from corfu.formats import schema
from corfu.formats.schema import field_names, is_struct
from corfu.messages import KINDS
from corfu.runtime import key_manager
from corfu.runtime.known_replicas import REPLICAS_NAME
from corfu.sequencer.first_services import SERVICES_NAME
from corfu.sequencer.handlers.maintenance import WINDOWS_NAME
from corfu.sequencer.listen_policy import POLICY_NAMES
from corfu.sequencer.paxos import storage
from corfu.sequencer.state import directory
from corfu.sequencer.state import model as state
from corfu.storage_units.storage.incarnations import INCARNATIONS_NAME
from corfu.storage_units.storage.posting_file import POSTINGS_PREFIX
from tests.unit.formats_document import DATA_MESSAGES, DOCUMENT, field_text, rows_of

U64 = struct.Struct("<Q")
LAYOUTS: dict[str, tuple[struct.Struct, ...]] = {
    "Frame header": (codec._HEAD, codec._DIGEST),
    "FragmentProbe": (corfu.link.control._PROBE,),
    "FragmentAck": (corfu.link.control._ACK,),
    "Entry": (corfu.formats.entry._HEAD,),
    "Compressed entry": (corfu.formats.entry._EXPANDED_DICTIONARY,),
    "File header": (corfu.journal.format._FILE, struct.Struct("<440x"), U64),
    "Batch header": (corfu.journal.format._BATCH,),
    "Record": (corfu.journal.format._RECORD,),
    "State record": (corfu.journal.state._HEAD,),
    "Doubt record": (corfu.journal.state._DOUBT,),
    "Index file": (corfu.storage_units.storage.index_file._HEADER,),
    "Identity of a unit": (corfu.storage_units.storage.identity._HEADER,),
    "Identity of a replica": (corfu.sequencer.paxos.storage._HEADER,),
    "Key rules": (key_manager._HEADER,),
    "Snapshot": (storage._SNAPSHOT,),
    "Directory": (state._IMAGE_HEAD, state._IMAGE_BODY),
    "Row of the directory": (directory._ROW,),
    "Identity of an archiver": (corfu.archiver.stores.identity._FILE,),
    "Row of a data file": (corfu.formats.archived_entry.ROW_HEAD,),
    "Identity of an embedded log": (corfu.embedded.folder._IDENTITY,),
}


def _sizes(layout: struct.Struct) -> Iterator[int]:
    for count, code in re.findall(r"(\d*)(x+|[a-zA-Z])", layout.format):
        size = struct.calcsize(f"{layout.format[0]}{count}{code}")
        times = 1 if code[0] in "sx" else int(count or 1)
        yield from [size // times] * times


@pytest.mark.parametrize("heading", LAYOUTS)
def test_layout_table_has_the_fields_of_the_struct(heading: str) -> None:
    at = 0
    rows = [row for row in rows_of(heading) if row[0].isdigit() and row[1].isdigit()]
    sizes = [size for layout in LAYOUTS[heading] for size in _sizes(layout)]
    assert [int(row[1]) for row in rows] == sizes
    for row in rows:
        assert int(row[0]) == at, row
        at += int(row[1])


DISPLAYED = {corfu.storage_units.storage.state._StoredState: "UnitState"}


def _text(kind: Any) -> str:
    """Return the document's notation for a type."""
    arguments = typing.get_args(kind)
    if typing.get_origin(kind) is tuple:
        if Ellipsis not in arguments:
            return f"({' '.join(map(_text, arguments))})"
        return f"[{_text(arguments[0])}]"
    if types.NoneType in arguments:
        return f"{_text(next(each for each in arguments if each is not types.NoneType))}?"
    name: str = kind.__name__
    return DISPLAYED.get(kind, name)


def _fields(kind: Any) -> list[tuple[str, Any]]:
    hints = typing.get_type_hints(kind)
    return [(name, hints[name]) for name in field_names(kind)]


def _shape(members: list[tuple[str, Any]]) -> str:
    return ", ".join(field_text(name, _text(kind)) for name, kind in members) or "none"


def message_rows(*, packed: bool) -> list[list[str]]:
    return [
        [str(number), message.__name__, _shape([m for m in _fields(message) if m[0] != "request"])]
        for number, message in KINDS.items()
        if message not in DATA_MESSAGES and bool(codec.shape_of(message).packed) == packed
    ]


def command_rows() -> list[list[str]]:
    return [[str(n), kind.__name__, _shape(_fields(kind))] for n, kind in state.KINDS.items()]


def _nested(kind: Any, found: dict[Any, None]) -> None:
    while isinstance(kind, typing.NewType):
        kind = kind.__supertype__
    for argument in typing.get_args(kind):
        _nested(argument, found)
    composite = is_struct(kind) or hasattr(kind, "_fields")
    if composite and kind not in found:
        found[kind] = None
        for _, member in _fields(kind):
            _nested(member, found)


def value_rows() -> list[list[str]]:
    found: dict[Any, None] = {}
    messages = [kind for kind in KINDS.values() if kind not in DATA_MESSAGES]
    outer = [*messages, *state.KINDS.values()]
    files = (
        corfu.storage_units.storage.identity.UnitIdentity,
        corfu.storage_units.storage.state._StoredState,
        corfu.sequencer.paxos.storage.ReplicaIdentity,
        corfu.sequencer.state.model.ReplicaState,
    )
    for kind in (*outer, *files):
        _nested(kind, found)
    shown = [kind for kind in found if kind not in (*outer, corfu.types.RequestId)]
    rows = [[DISPLAYED.get(kind, kind.__name__), _shape(_fields(kind))] for kind in shown]
    return sorted(rows)


def _expanded_rows(heading: str) -> list[list[str]]:
    """Return a table of fields with one row for each number, and with `as for` written out."""
    rows: list[list[str]] = []
    for members, cell in rows_of(heading):
        fields = cell
        if shared := re.fullmatch(r"as for (\w+), then (.+)", cell):
            (prefix,) = (row[2] for row in rows if row[1] == shared[1])
            fields = f"{prefix}, {shared[2]}"
        rows += [[*member.split(), fields] for member in members.split(", ")]
    return sorted(rows, key=lambda row: int(row[0]))


def test_shapes_of_control_messages_are_those_of_the_code() -> None:
    assert _expanded_rows("Packed messages") == message_rows(packed=True)
    assert _expanded_rows("CBOR messages") == message_rows(packed=False)


def test_shapes_of_commands_are_those_of_the_code() -> None:
    assert _expanded_rows("Commands") == command_rows()


def test_shapes_of_values_are_those_of_the_code() -> None:
    assert rows_of("Nested values") == value_rows()


def test_data_messages_are_listed_with_their_numbers() -> None:
    listed = [(int(row[0]), row[1]) for row in rows_of("Data messages")]
    assert listed == [(n, m.__name__) for n, m in KINDS.items() if m in DATA_MESSAGES]


@pytest.mark.parametrize(
    "numbers",
    [
        corfu.types.State,
        corfu.messages.Reason,
        corfu.messages.Rejection,
        corfu.cluster.goals.GoalKind,
        corfu.cluster.goals.GoalStatus,
        corfu.messages.PolicyOwner,
        corfu.journal.format.Origin,
    ],
)
def test_enumeration_is_listed_with_its_numbers(numbers: type[enum.IntEnum]) -> None:
    flat = " ".join(DOCUMENT.split())
    assert ", ".join(f"{member.value} {member.name}" for member in numbers) in flat


@pytest.mark.parametrize(
    ("heading", "kinds"),
    [
        ("Records of a unit", corfu.storage_units.storage.records.RecordKind),
        ("Records of a replica", storage._Kind),
    ],
)
def test_record_kinds_are_listed_with_their_numbers(
    heading: str, kinds: type[enum.IntEnum]
) -> None:
    listed = [(int(row[0]), row[1]) for row in rows_of(heading)]
    assert listed == [(kind.value, kind.name) for kind in kinds]


def test_own_record_kind_of_an_embedded_log_is_listed_with_its_number() -> None:
    listed = [(int(row[0]), row[1]) for row in rows_of("Records of an embedded log")]
    assert listed == [(corfu.embedded.store.KIND_STATE, "STATE")]


LIMITS = {
    "ENTRY_BYTES_MAX": config.ENTRY_BYTES_MAX,
    "RECORD_BYTES_MAX": corfu.formats.entry.RECORD_BYTES_MAX,
    "BODY_BYTES_MAX": codec.BODY_BYTES_MAX,
    "BURST_BYTES_MAX": config.BURST_BYTES_MAX,
    "HELD_MAX": config.HELD_MAX,
    "RUNS_MAX": codec.RUNS_MAX,
    "DEPTH_MAX": schema.DEPTH_MAX,
    "OFFSET_MAX": corfu.types.OFFSET_MAX,
}


def test_codecs_are_listed_with_their_numbers() -> None:
    assert [(int(row[0]), row[1]) for row in rows_of("Codecs")] == [
        (corfu.formats.entry.CODEC_ZSTD, "zstd"),
        (corfu.formats.entry.CODEC_LZ4, "lz4"),
        (corfu.formats.entry.CODEC_ZSTD_DICTIONARY, "zstd with a trained dictionary"),
    ]
    assert len(rows_of("Codecs")) == len(corfu.formats.entry._SIZES)


def test_every_release_has_a_sample_folder_that_a_test_opens() -> None:
    tests = Path(__file__).parents[1] / "integration"
    stored = {path.name.removesuffix(".tar.xz") for path in (tests / "released").iterdir()}
    folders = {
        name
        for name in stored
        if re.fullmatch(r"[0-9a-f]{7,8}(_retention|_disasters|_on_52516c63)?|version_[0-9]+", name)
        or name in ("admin_changes", "erasures", "extended_appends", "group_keys", "holds")
        or name in ("hash_chain", "inventory", "listen_policy", "promoted", "services")
        or name in ("key_placement", "row_expiry")
    }
    rows = rows_of("Formats by release")
    assert {name for row in rows for name in row[3].split(", ")} == folders
    sources = "".join(path.read_text() for path in tests.rglob("*.py"))
    unit_tests = "".join(path.read_text() for path in Path(__file__).parent.rglob("test_*.py"))
    folders -= set(re.findall(r'unpacked\("(\w+)"', unit_tests))
    assert [name for name in folders if f'"{name}"' not in sources] == []


def test_limits_are_those_of_the_code() -> None:
    assert {row[0]: int(row[1].replace(",", "")) for row in rows_of("Limits")} == LIMITS


def test_files_of_a_folder_have_the_names_of_the_code() -> None:
    listed = {row[0] for row in rows_of("Files of a folder")}
    journal = corfu.journal.format
    assert {
        f"`{journal.journal_name(1)}`",
        f"`{journal.VERSION_NAME}`",
        *(f"`{name}`" for name in (MANIFEST_NAME, segment_name(1), RESERVE_NAME)),
        f"`{journal.spare_name(2**63)}`",
        f"`{corfu.storage_units.storage.index_file.index_name(1)}`",
        f"`{corfu.sequencer.paxos.storage.IDENTITY_NAME}`",
        f"`{storage.SNAPSHOT_NAME}`",
        f"`{storage.DIRECTORY_NAME}`",
        f"`{storage.PAST_NAME}`",
        f"`{storage.BACKUP_NAME}`",
        f"`{storage.OUTDATED_PREFIX}<digest>`",
        f"`{WINDOWS_NAME}`",
        f"`{SERVICES_NAME}`",
        f"`{corfu.embedded.names.STREAMS_NAME}`",
        f"`{corfu.embedded.group_file.GROUPS_NAME}`",
        f"`{key_manager.RULES_NAME}`",
        f"`{POSTINGS_PREFIX}START-END`",
        f"`{INCARNATIONS_NAME}`",
        f"`{REPLICAS_NAME}`",
        *(f"`{name}`" for name in POLICY_NAMES.values()),
        "`lock`",
        "`NAME.tmp`",
    } == listed

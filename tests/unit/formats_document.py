"""Parsers for the examples and tables in docs/internals/formats.md and golden_vectors.md.

A `hex NAME` block holds bytes, a `python NAME` block the value that they encode.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import corfu.cluster.goals
import corfu.cluster.layout
import corfu.cluster.rights
import corfu.formats.entry
import corfu.formats.labels
import corfu.journal.format
import corfu.journal.state
import corfu.link.control
import corfu.messages
import corfu.sequencer.paxos.storage
import corfu.sequencer.state.model
import corfu.sequencer.state.services
import corfu.storage_units.storage.identity
import corfu.storage_units.storage.index
import corfu.storage_units.storage.index_file
import corfu.storage_units.storage.records
import corfu.storage_units.storage.recovery
import corfu.storage_units.storage.state
import corfu.types
from corfu.sequencer.state import model as state
from corfu.sequencer.state.groups import RangeUpdate

DATA_MESSAGES = {
    *corfu.messages.members_of(corfu.messages.DataMessage),
    corfu.messages.GetToken,
    corfu.messages.Grant,
}
"""The messages of appends and reads, which have their own table in the document."""

DOCUMENT = (Path(__file__).parents[2] / "docs" / "internals/formats.md").read_text()
VECTORS = Path(__file__).with_name("golden_vectors.md").read_text()

BLOCKS: dict[tuple[str, str], str] = {
    (language, name): text
    for language, name, text in re.findall(
        r"^```(\w+) ([\w-]+)\n(.*?)^```$", DOCUMENT + VECTORS, re.MULTILINE | re.DOTALL
    )
}

MODULES = (
    corfu.cluster.rights,
    corfu.codec,
    corfu.formats.entry,
    corfu.cluster.goals,
    corfu.formats.labels,
    corfu.cluster.layout,
    corfu.journal.format,
    corfu.journal.state,
    corfu.link.control,
    corfu.messages,
    corfu.sequencer.paxos.storage,
    corfu.sequencer.state.model,
    corfu.sequencer.state.services,
    corfu.storage_units.storage.identity,
    corfu.storage_units.storage.recovery,
    corfu.storage_units.storage.index,
    corfu.storage_units.storage.index_file,
    corfu.storage_units.storage.records,
    corfu.storage_units.storage.state,
    # Last: its `State` is the one that examples name.
    corfu.types,
)


def _namespace() -> dict[str, Any]:
    names: dict[str, Any] = {"commands": state, "RangeUpdate": RangeUpdate}
    for module in MODULES:
        names |= vars(module)
    exec(BLOCKS["python", "names"], names)
    return names


NAMES = _namespace()


def value_of(name: str) -> Any:
    """Return the value of a python block."""
    return eval(BLOCKS["python", name].strip(), NAMES)


def parts_of(name: str) -> dict[str, bytes]:
    """Return the byte strings of a hex block by their `# label` lines; "" if unlabelled."""
    parts: dict[str, bytearray] = {}
    data, skip = bytearray(), False
    for line in BLOCKS["hex", name].splitlines():
        if line.startswith("# "):
            data = parts[line.removeprefix("# ")] = bytearray()
        elif line == "*":
            skip = True
        else:
            found = re.fullmatch(
                r"([0-9a-f]{4})  ([0-9a-f]{2}(?: [0-9a-f]{2})*)(?:   *\S.*)?", line
            )
            assert found, f"hex {name}: {line!r}"
            data = data if parts else parts.setdefault("", data)
            position = int(found[1], 16)
            if skip:
                data += bytes(position - len(data))
                skip = False
            assert position == len(data), f"hex {name}: {line!r} is at {len(data):04x}"
            data += bytes.fromhex(found[2])
    return {label: bytes(part) for label, part in parts.items()}


def hex_of(name: str) -> bytes:
    """Return the bytes of a hex block that holds one byte string."""
    return parts_of(name)[""]


def field_text(name: str, kind: str) -> str:
    """Return the document's notation for a field. It omits `int`, and a name that is the type's."""
    if kind == "int":
        return name
    return kind if kind.removesuffix("Id") == name.capitalize() else f"{name} {kind}"


def rows_of(heading: str) -> list[list[str]]:
    """Return the cells of the first table below a heading, without its header row."""
    section = re.split(rf"^#+ {re.escape(heading)}$", DOCUMENT, maxsplit=1, flags=re.MULTILINE)[1]
    table = re.search(r"^\|.*\n\|[-|]+\|\n((?:\|.*\n)+)", section, re.MULTILINE)
    assert table
    return [[cell.strip() for cell in row[1:-1].split("|")] for row in table[1].splitlines()]

"""Decides whether one Avro schema can read the messages of another, by Pulsar's rules. No I/O.

Unlike in Avro's specification, records may differ in their names, and enums in their symbols.
"""

from __future__ import annotations

from collections.abc import Callable

from .avro_types import AvroSchema, AvroType, full_name

_PROMOTIONS = {
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}
"""The other types that can read each primitive type."""


class SchemaResolution:
    """The comparison of a reader's schema with a writer's."""

    def __init__(
        self, reader: AvroSchema, writer: AvroSchema, charge: Callable[[int], None]
    ) -> None:
        """`charge` gets the number of steps before they are done, and may raise to end the work."""
        self._reader, self._writer, self._charge = reader, writer, charge
        self._problems: dict[tuple[str, str], str | None] = {}
        """The result for each pair of named types. One that is in progress counts as readable."""

    def find_problem(self) -> str | None:
        """Return why the reader cannot read all messages, or None. May raise RecursionError."""
        return self._compare(self._reader.root, self._writer.root)

    def _compare(self, reader: AvroType, writer: AvroType) -> str | None:
        self._charge(2)
        if writer.kind == "union":
            return next(filter(None, (self._compare(reader, each) for each in writer.parts)), None)
        if reader.kind == "union":
            return self._compare_branches(reader, writer)
        if reader.name and writer.name:
            if (pair := (reader.name, writer.name)) not in self._problems:
                self._problems[pair] = None
                self._problems[pair] = self._compare_named(*pair)
            return self._problems[pair]
        if reader.kind == writer.kind:
            return self._compare(reader.parts[0], writer.parts[0]) if reader.parts else None
        if reader.kind in _PROMOTIONS.get(writer.kind, ()):
            return None
        return f"{reader.name or reader.kind:.100} cannot read {writer.name or writer.kind:.100}"

    def _compare_branches(self, union: AvroType, writer: AvroType) -> str | None:
        self._charge(len(union.parts) // 20)
        problem: str | None = f"the union has no branch for {writer.name or writer.kind:.100}"
        same = [e for e in union.parts if e.name == writer.name and e.kind == writer.kind]
        if same and (problem := self._compare(same[0], writer)) is None:
            return None
        others = (each for each in union.parts if not same or each is not same[0])
        return problem if all(self._compare(each, writer) for each in others) else None

    def _compare_named(self, reader_name: str, writer_name: str) -> str | None:
        reader, writer = self._reader.named[reader_name], self._writer.named[writer_name]
        if reader.kind == writer.kind == "record":
            return self._compare_fields(reader_name, writer_name)
        namespace, _, name = reader_name.rpartition(".")
        has_name = name == writer_name.rpartition(".")[2] or any(
            writer_name in (each, full_name(each, namespace)) for each in self._aliases(reader_name)
        )
        if reader.kind != writer.kind or not has_name:
            return f"{reader.kind} {reader_name:.100} cannot read {writer.kind} {writer_name:.100}"
        if reader.kind == "fixed" and reader.attributes["size"] != writer.attributes["size"]:
            return f"the size of {reader_name:.100} differs"
        return None

    def _compare_fields(self, reader_name: str, writer_name: str) -> str | None:
        reader, writer = self._reader.named[reader_name], self._writer.named[writer_name]
        self._charge(len(reader.fields) + len(writer.fields))
        written = {each.name: each.type for each in writer.fields}
        for name, type_, attributes in reader.fields:
            names = name, *self._aliases(reader_name, name)
            if (source := next((written[e] for e in names if e in written), None)) is None:
                if "default" not in attributes:
                    return f"field {name:.100} is not written, and has no default"
            elif problem := self._compare(type_, source):
                return f"field {name:.100}: {problem:.500}"
        return None

    def _aliases(self, type_name: str, field_name: str = "") -> list[str]:
        aliases = self._reader.aliases.get((type_name, field_name), [])
        self._charge(len(aliases))
        return aliases

"""docs/internals/formats.md lists the fields of every command and of everything in a checkpoint."""

from pathlib import Path

from msgspec import inspect

from corfu.gateway.kafka.state.commands import COMMAND_TYPES
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import Partition, StoredPartition
from tests.unit.formats_document import field_text

TEXT = (Path(__file__).parents[4] / "docs" / "internals/formats.md").read_text()


def named(kind, values):
    """Return the document's notation for a type, and add a row to `values` per named type."""
    match kind:
        case inspect.ListType() | inspect.VarTupleType():
            return f"[{named(kind.item_type, values)}]"
        case inspect.TupleType():
            return f"({', '.join(named(each, values) for each in kind.item_types)})"
        case inspect.DictType():
            return f"{{{named(kind.key_type, values)}: {named(kind.value_type, values)}}}"
        case inspect.UnionType():
            return " or ".join(named(each, values) for each in kind.types).replace(" or none", "?")
        case inspect.EnumType():
            form, parts = "one of", ", ".join(f"{each.value} {each.name}" for each in kind.cls)
        case inspect.StructType(cls=cls) if cls is Partition:
            form, parts = "array", fields(inspect.type_info(StoredPartition), values)
        case inspect.StructType() | inspect.NamedTupleType():
            form = "array" if getattr(kind, "array_like", True) else "map"
            form += f", tag {kind.tag}" if getattr(kind, "tag", None) else ""
            parts = fields(kind, values)
        case _:
            return type(kind).__name__.removesuffix("Type").lower()
    name = kind.cls.__name__
    values.add(f"| {name} | {form} | {parts} |")
    return name


def fields(kind, values):
    texts = (field_text(each.name, named(each.type, values)) for each in kind.fields)
    return ", ".join(texts) or "none"


def tables():
    values = set()
    named(inspect.type_info(GatewayState), values)
    commands = [
        f"| {number} | {kind.__name__} | {fields(inspect.type_info(kind), values)} |"
        for number, kind in sorted(COMMAND_TYPES.items())
    ]
    return {
        "Gateway commands": commands,
        "Values in gateway commands and checkpoints": sorted(values),
    }


def test_tables_are_those_of_the_code():
    for title, rows in tables().items():
        section = TEXT.partition(f"# {title}\n")[2].partition("\n#")[0]
        assert [line for line in section.splitlines() if line.startswith("|")][2:] == rows

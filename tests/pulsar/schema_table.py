"""A table of schemas, and a program that asks a server which of them it accepts.

schema_table.txt is the output with a new Apache Pulsar 4.2.4:

    python -m tests.pulsar.schema_table ADMIN_URL

A line has a `+` or `-` for each request. `reads NAME` has one for each of `TYPES`, which is the
reader of NAME's messages. `history NAME` has one for each of `STRATEGIES`.
"""

import http.client
import itertools
import json
import sys
from contextlib import closing
from urllib.parse import urlsplit


def record(*fields, name="R", **more):
    return {"type": "record", "name": name, "fields": fields, **more}


def field(name, type_="int", **more):
    return {"name": name, "type": type_, **more}


def enum(*symbols, name="E", **more):
    return {"type": "enum", "name": name, "symbols": symbols, **more}


def fixed(size, name="F", **more):
    return {"type": "fixed", "name": name, "size": size, **more}


def array(items):
    return {"type": "array", "items": items}


def holder(*types, **more):
    return record(*(field(f"f{n}", each) for n, each in enumerate(types)), name="Top", **more)


def body(definition, type_="AVRO"):
    text = definition if isinstance(definition, str) else json.dumps(definition)
    return {"type": type_, "schema": text, "properties": {}}


def key_value(value, key_type="STRING", encoding="INLINE"):
    types = {"key.schema.type": key_type, "value.schema.type": "AVRO", "kv.encoding.type": encoding}
    return body({"key": "", "value": value}, "KEY_VALUE") | {"properties": types}


A, B = field("a"), field("b")
OPTIONAL_B = field("b", default=0)

TYPES = {
    **{e: e for e in ("null", "boolean", "int", "long", "float", "double", "bytes", "string")},
    "date": {"type": "int", "logicalType": "date"},
    "timestamp": {"type": "long", "logicalType": "timestamp-nanos"},
    "decimal": {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2},
    "enum": enum("A"),
    "enum-longer": enum("A", "B"),
    "enum-other-symbols": enum("X", default="X"),
    "enum-in-namespace": enum("A", namespace="n"),
    "enum-renamed": enum("A", name="E2"),
    "enum-alias": enum("A", name="E3", aliases=["E"]),
    "enum-relative-alias": enum("A", name="n.E4", aliases=["E", ".E2"]),
    "fixed": fixed(4),
    "fixed-longer": fixed(8),
    "fixed-renamed": fixed(4, "F2"),
    "fixed-alias": fixed(4, "F3", aliases=["F"]),
    "array-int": array("int"),
    "array-long": array("long"),
    "array-enum": array(enum("A")),
    "array-enum-longer": array(enum("A", "B")),
    "map-int": {"type": "map", "values": "int"},
    "map-optional": {"type": "map", "values": ["null", "long"]},
    "record": record(A),
    "record-empty": record(),
    "record-error": record(A, type="error"),
    "record-renamed": record(A, name="n.R2"),
    "record-required": record(A, B),
    "record-default": record(A, OPTIONAL_B),
    "record-nullable": record(A, field("b", ["null", "int"])),
    "record-enum-default": record(A, field("b", enum("A", default="A"))),
    "record-field-alias": record(field("c", aliases=["a"])),
    "record-string": record(field("a", "string")),
    "record-recursive": record(A, field("next", ["null", "R"], default=None)),
    "record-recursive-long": record(field("a", "long"), field("next", ["null", {"type": "R"}])),
    "union-empty": [],
    "union-int": ["int"],
    "union-optional": ["null", "int"],
    "union-wide": ["string", "double", "null"],
    "union-enum": ["null", enum("A")],
    "union-enum-longer": ["null", enum("A", "B")],
    "union-array": ["null", array("long")],
    "union-record": ["null", record(A)],
    "union-records": [record(B, name="R3"), record(A, name="R4"), "null"],
}

_DEFINITIONS = {
    "reference-as-object": holder(record(A), {"type": "R"}, array({"type": "R"})),
    "later-definition": holder("R", record(A)),
    "reference-without-namespace": holder(record(A, namespace=""), "R", namespace="n"),
    "reference-with-namespace": holder(record(A, name="m.R"), "m.R", namespace="n"),
    "namespace-of-error": holder(record(field("e", enum("A")), name="m.R", type="error"), "m.E"),
    "null-namespace": record(A, namespace=None),
    "repeated-enum": holder(enum("A"), enum("A", default="A")),
    "repeated-fixed": holder(fixed(1), fixed(1)),
    "record-inside-itself": record(field("r", record(A))),
    "type-named-map": holder(record(A, name="map"), "map"),
    "dollar-names": holder(enum("$A", name="a.B$.C$D")),
    "unicode-names": holder(enum("Größe", name="Maß")),
    "no-symbols": holder(enum()),
    "uppercase-order": record(field("a", order="DESCENDING")),
    "wrong-default": record(field("a", default=None)),
    "unknown-logical-type": holder({"type": "int", "logicalType": {"a": 1}}),
    "invalid-decimal": holder(fixed(1, logicalType="decimal", precision=99)),
    "comments": '/* a */ {"type": "int", "doc": "http://x /* \\" " // b\n}',
    "primitive": '"string"',
    "array": array("int"),
    "many-fields": holder(*["int"] * 9000),
    "undefined": holder("Missing"),
    "conflicting-definitions": holder(enum("A"), enum("B")),
    "repeated-field": record(A, A),
    "repeated-symbol": enum("A", "A"),
    "repeated-branch": holder(["int", "int"]),
    "nested-union": holder([["int"]]),
    "nested-type": holder({"type": array("int")}),
    "negative-size": fixed(-1),
    "unknown-order": record(field("a", order="up")),
    "reserved-name": record(A, name="int"),
    "no-fields": {"type": "record", "name": "R"},
    "json-schema": {"type": "object", "properties": {}},
    "trailing-text": '"int" x',
    "empty": "",
}

_SIMPLE_TYPES = """NONE BYTES STRING BOOLEAN INT8 INT16 INT32 INT64 FLOAT DOUBLE DATE TIME TIMESTAMP
INSTANT LOCAL_DATE LOCAL_TIME LOCAL_DATE_TIME EXTERNAL"""

STRATEGIES = [
    *("ALWAYS_COMPATIBLE", "ALWAYS_INCOMPATIBLE"),
    *(each + end for each in ("BACKWARD", "FORWARD", "FULL") for end in ("", "_TRANSITIVE")),
]

_HISTORIES = {
    "added-field": [body(record(A)), body(record(A, B))],
    "removed-field": [body(record(A, B), "JSON"), body(record(A), "JSON")],
    "added-symbol": [body(holder(e), "PROTOBUF") for e in (enum("A"), enum("A", "B"))],
    "dropped-default": [body(record(A, *each)) for each in ([], [OPTIONAL_B], [B])],
    "documentation": [body(record(A)), body(record(A, doc="new", aliases=["Old"]))],
    "notation": [
        body(holder("int", namespace="n")),
        body(holder({"type": "int"}) | {"name": "n.Top"}),
    ],
    "earlier-version": [body(record(A)), body(record(B)), body(record(A, doc="again"))],
    "other-default": [body(record(field("a", default=each))) for each in (0, 1)],
    "other-type": [body(record(A)), body(record(A), "JSON")],
    "other-primitive": [body("", "INT32"), body("", "INT64")],
    "python-string": [body("", "STRING"), body("null", "STRING")],
    "value-symbol": [key_value(holder(each)) for each in (enum("A"), enum("A", "B"))],
    "value-field": [key_value(record(A)), key_value(record(A, B))],
    "key-type": [key_value(record(A), each) for each in ("STRING", "INT32")],
    "key-encoding": [key_value(record(A), encoding=each) for each in ("INLINE", "SEPARATED")],
}


class SchemaClient:
    """Uploads schemas to new topics of one namespace."""

    def __init__(self, connection):
        self._connection, self._topics = connection, itertools.count()
        assert self._request("PUT", "namespaces/public/schemas", {})

    def _request(self, method, path, data):
        headers = {"content-type": "application/json"}
        self._connection.request(method, f"/admin/v2/{path}", json.dumps(data), headers)
        response = self._connection.getresponse()
        return b'"compatibility":false' not in response.read() and response.status < 300

    def use(self, strategy):
        assert self._request(
            "PUT", "namespaces/public/schemas/schemaCompatibilityStrategy", strategy
        )

    def new_topic(self, *history):
        topic = f"schemas/public/schemas/t{next(self._topics)}"
        assert all(self.mark(topic, each) == "+" for each in history)
        return topic

    def mark(self, topic, schema, action="schema"):
        return "+" if self._request("POST", f"{topic}/{action}", schema) else "-"


def ask(admin_url):
    """Yield the lines of a server's table."""
    with closing(http.client.HTTPConnection(urlsplit(admin_url).netloc, timeout=60)) as connection:
        client = SchemaClient(connection)
        for name in _SIMPLE_TYPES.split():
            yield f"{client.mark(client.new_topic(), body('', name))} type {name}"
        for name, each in _DEFINITIONS.items():
            marks = [client.mark(client.new_topic(), body(each, e)) for e in ("AVRO", "JSON")]
            yield f"{''.join(marks)} definition {name}"
        client.use("ALWAYS_COMPATIBLE")
        topics = {
            (n, s): client.new_topic(*e[:-1]) for n, e in _HISTORIES.items() for s in STRATEGIES
        }
        rows = dict.fromkeys(_HISTORIES, "")
        for strategy in STRATEGIES:
            client.use(strategy)
            for name, history in _HISTORIES.items():
                rows[name] += client.mark(topics[name, strategy], history[-1])
        yield from (f"{marks} history {name}" for name, marks in rows.items())
        client.use("BACKWARD")
        for name, writer in TYPES.items():
            topic = client.new_topic(body(holder(writer)))
            marks = [client.mark(topic, body(holder(e)), "compatibility") for e in TYPES.values()]
            yield f"{''.join(marks)} reads {name}"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in ask(sys.argv[1]))

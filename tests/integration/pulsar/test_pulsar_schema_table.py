"""The gateway accepts the schemas that Apache Pulsar accepts."""

from pathlib import Path

import pytest

from tests.integration.running import small_cluster
from tests.pulsar import schema_table

pytestmark = [pytest.mark.processes, pytest.mark.more]

ALSO_READ_BY = {
    "enum": ["enum-relative-alias"],
    "enum-longer": ["enum-relative-alias"],
    "enum-other-symbols": ["enum-relative-alias"],
    "enum-in-namespace": ["union-enum", "union-enum-longer"],
    "record-renamed": ["record-field-alias"],
    "record-nullable": ["union-records"],
}
"""Pulsar refuses these readers. Gateways have always tried every alias and every union branch."""


def expected(line):
    marks, kind, name = line.split()
    for reader in ALSO_READ_BY.get(name, ()) if kind == "reads" else ():
        index = list(schema_table.TYPES).index(reader)
        marks = f"{marks[:index]}+{marks[index + 1 :]}"
    return f"{marks} {kind} {name}"


def test_table_of_schemas_has_the_results_of_pulsar(tmp_path):
    recorded = Path(schema_table.__file__).with_suffix(".txt").read_text().splitlines()
    with small_cluster(tmp_path / "log", "--sync", "os", "--pulsar-port", "0") as cluster:
        assert list(schema_table.ask(cluster.pulsar_admin)) == list(map(expected, recorded))

"""The directory cell with the gateways' versions."""

import asyncio

import pytest

from corfu.cluster.kafka_gateways import VERSIONS_CELL, name_in_label, stored_versions
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.version_report import report_version
from corfu.gateway.kafka.state.levels import member_label
from corfu.gateway.kafka.state.versions import encode_versions
from corfu.messages import CELL_BYTES_MAX, Cell
from tests.sim.gateways import scenario_test

SAMPLE = b'{"kafka1:9092":"0.1.1.dev20261226061205+gc61d85f","[::1]:9092":"0.2.0"}'


def decoded(value):
    return stored_versions([Cell("other", 1, b"{}"), Cell("gateway-versions", 1, value)])


def test_stored_sample_gives_each_gateway_its_version():
    versions = decoded(SAMPLE)
    assert encode_versions(versions, ()) == SAMPLE
    label = member_label("[::1]:9092", ["PLAINTEXT"]) + " units=unreachable"
    assert versions[name_in_label(label)] == "0.2.0"


@pytest.mark.parametrize("value", [b"", b"[]", b'{"a":1}', b'{"\xff":"1"}', b'{"a":"\\u001b[2J"}'])
def test_invalid_cell_holds_no_versions(value):
    assert decoded(value) == {}


def test_full_cell_loses_the_oldest_stopped_gateways():
    versions = {f"gateway-{number}:9092": "0.2.0" for number in range(300)}
    value = encode_versions(versions, {"gateway-0:9092"})
    first, *others = decoded(value)
    assert CELL_BYTES_MAX - 30 < len(value) <= CELL_BYTES_MAX
    assert (first, others) == ("gateway-0:9092", list(versions)[-len(others) :])


@pytest.mark.more
@scenario_test()
async def test_concurrent_reports_are_all_stored_and_a_repeated_one_writes_nothing(scenario):
    log = await scenario.log()
    wanted = {f"host{number}:9092": f"1.{number}" for number in range(4)}
    await report_version(log, member_label("host0:9092"), "0.9")
    await asyncio.gather(*(report_version(log, member_label(n), v) for n, v in wanted.items()))
    await report_version(log, member_label("host1:9092"), "1.1")
    cell = (await log.directory.cells(request_deadline(log)))[VERSIONS_CELL]
    assert (stored_versions([cell]), cell.number) == (wanted, 5)

"""The directory cell in which gateways of release 0.6 store their versions."""

import pytest

from corfu.cluster.kafka_gateways import name_in_label, stored_versions
from corfu.gateway.kafka.state.levels import member_label
from corfu.messages import Cell

SAMPLE = b'{"kafka1:9092":"0.1.1.dev20261226061205+gc61d85f","[::1]:9092":"0.2.0"}'


def decoded(value):
    return stored_versions([Cell("other", 1, b"{}"), Cell("gateway-versions", 1, value)])


def test_stored_sample_gives_each_gateway_its_version():
    versions = decoded(SAMPLE)
    label = member_label("[::1]:9092", ["PLAINTEXT"]) + " units=unreachable"
    assert versions[name_in_label(label)] == "0.2.0"


@pytest.mark.parametrize("value", [b"", b"[]", b'{"a":1}', b'{"\xff":"1"}', b'{"a":"\\u001b[2J"}'])
def test_invalid_cell_holds_no_versions(value):
    assert decoded(value) == {}

"""The stored folder of a deployed replica, with expected services in every state of a row."""

import pytest

from corfu.messages import ServiceKind
from corfu.sequencer.first_services import read_first_services
from corfu.sequencer.state.directory import DirectoryCommand
from corfu.sequencer.state.model import decode_bootstrap
from corfu.sequencer.state.services import (
    NOT_STARTED,
    ForgetService,
    ServiceRow,
    expected_services,
)
from tests.integration.releases import disk_of, read_replica, unpacked

pytestmark = pytest.mark.more


def test_replica_keeps_the_rows_of_its_services(tmp_path):
    """Of two deployed gateways, only that for Kinesis has started. A Pulsar gateway was removed."""
    folder = unpacked("services", tmp_path)
    first = [(ServiceKind.KAFKA, "127.0.0.1:29602"), (ServiceKind.KINESIS, "kinesis-1")]
    assert list(decode_bootstrap((folder / "bootstrap.json").read_text()).services) == first
    assert read_first_services(disk_of(folder / "sequencer-1")) == first
    _, directory, commands = read_replica(folder / "sequencer-1")
    assert ForgetService((ServiceKind.PULSAR, "gone:6650")) in commands
    for each in commands:
        if isinstance(each, DirectoryCommand):
            each.apply(directory)
    assert expected_services(directory) == {
        first[0]: NOT_STARTED,
        (ServiceKind.KINESIS, "127.0.0.1:29603"): ServiceRow(),
        (ServiceKind.MIRROR, "east"): ServiceRow("a gap"),
        (ServiceKind.BACKUP, "s3://b/shop"): ServiceRow(interval_s=86400),
    }

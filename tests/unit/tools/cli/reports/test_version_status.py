"""Servers that are more than one release behind, by their package versions."""

from dataclasses import replace

import pytest
from msgspec import json, structs

from corfu.cluster.kafka_gateways import VERSIONS_CELL
from corfu.health.status import ServerSample
from corfu.health.versions import version_problems
from corfu.messages import (
    Cell,
    KinesisGatewayStatus,
    MemberStatus,
    PulsarGatewayStatus,
    ServiceKind,
    ServiceReport,
    ServiceState,
    ServiceStatus,
)
from corfu.version import is_too_old
from tests.health import texts
from tests.unit.tools.cli.reports.archive_reports import archive_snapshot

RELEASE_0_5 = "0.1.1.dev20261231142953+g52516c6"


@pytest.mark.parametrize("version", ["0.1.0", "0.1.1.dev0+s5e0c1a9", RELEASE_0_5])
def test_release_before_0_6_is_unsupported(version):
    assert is_too_old(version)


@pytest.mark.parametrize(
    "version", ["0.6.0.dev20270105205736+g833f009", "0.6.0", "0.10.0", "1.0", "unknown", "", None]
)
def test_later_or_unidentified_version_is_supported(version):
    assert not is_too_old(version)


def test_old_server_of_each_role_is_a_problem_with_a_remedy():
    snapshot = archive_snapshot()
    archive = snapshot.archive
    old = snapshot.replicas[0].address, snapshot.best.units[1].address
    archiver = structs.replace(archive.archivers[0], version=RELEASE_0_5)
    kinesis = KinesisGatewayStatus("http://kinesis", RELEASE_0_5, 0, None)
    pulsar = PulsarGatewayStatus("pulsar://pulsar", RELEASE_0_5, 0, 0, 0, 0, None)
    reports = (
        ServiceReport(ServiceKind.KINESIS, "k", kinesis=kinesis),
        ServiceReport(ServiceKind.PULSAR, "p", pulsar=pulsar),
    )
    snapshot = replace(
        snapshot,
        servers=tuple(ServerSample("", each, {f"version_{RELEASE_0_5}": 1}) for each in old),
        archive=replace(archive, archivers=(archiver,)),
        gateways=(MemberStatus(1, "kafka:9092", None, 0, ()),),
        cells=(Cell(VERSIONS_CELL, 1, json.encode({"kafka:9092": RELEASE_0_5})),),
        services=tuple(ServiceStatus(each, ServiceState.RUNNING) for each in reports),
    )
    problems = texts(version_problems(snapshot))
    assert [each.partition(" (version 0.1.")[0] for each in problems] == [
        "replica 1",
        "unit 2",
        "gateway kafka:9092",
        f"archiver {archiver.address}",
        "Kinesis gateway http://kinesis",
        "Pulsar gateway pulsar://pulsar",
    ]
    assert all("upgrade the cluster to 0.6 first" in each for each in problems)

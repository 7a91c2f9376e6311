"""The rule for listening beyond loopback, and a replica's list of what an upgrade tolerates."""

from types import SimpleNamespace

import pytest

from corfu.cluster.exposure import (
    POLICY_COUNTER,
    Exposure,
    ListenAddress,
    ListenPolicy,
    exposure_of,
    exposure_problems,
)
from corfu.errors import UsageError
from corfu.messages import REPORT_VALID_S, ReportExposure
from corfu.runtime.listen_check import tolerated
from corfu.sequencer.handlers.exposures import ExposureHandler
from corfu.types import Address

pytestmark = pytest.mark.rule("closed-by-default")


def endpoint(host="10.0.0.1", **options):
    options = {"has_key": False, "is_open": False, "is_encrypted": False} | options
    return ListenAddress(role="console", address=Address(host, 9780), **options)


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("host", ["127.0.0.1", "127.3.0.9", "::1", "localhost"])
def test_loopback_needs_nothing(host, has_key):
    assert exposure_of(endpoint(host, has_key=has_key)) is None


@pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "::", "db1"])
@pytest.mark.parametrize(
    ("options", "policy", "expected"),
    [
        ({}, ListenPolicy.CLOSED, Exposure.NO_KEYS),
        ({}, ListenPolicy.UPGRADING, Exposure.NO_KEYS),
        ({}, ListenPolicy.OPEN, None),
        ({"is_open": True}, ListenPolicy.CLOSED, None),
        ({"is_encrypted": True, "allows_plaintext": True}, ListenPolicy.CLOSED, Exposure.NO_KEYS),
        ({"has_key": True, "is_open": True}, ListenPolicy.OPEN, Exposure.NO_TLS),
        ({"has_key": True, "is_encrypted": True}, ListenPolicy.CLOSED, None),
        ({"has_key": True, "allows_plaintext": True}, ListenPolicy.CLOSED, None),
    ],
)
def test_other_addresses_need_keys_and_tls_or_consent(host, options, policy, expected):
    assert exposure_of(endpoint(host, **options), policy) is expected


@pytest.mark.parametrize(("has_key", "remedy"), [(False, "--open"), (True, "--tls-cert")])
def test_only_an_upgrade_tolerates_an_exposure(has_key, remedy):
    endpoints, lines = [endpoint("::1"), endpoint(has_key=has_key)], []
    with pytest.raises(UsageError, match=remedy):
        tolerated(endpoints, ListenPolicy.CLOSED, lines.append)
    assert list(tolerated(endpoints, ListenPolicy.UPGRADING, lines.append)) == endpoints[1:]
    assert [remedy in each for each in lines] == [True]


def handler(consent, *, is_upgraded=False, **own):
    made = ExposureHandler(
        SimpleNamespace(directory=SimpleNamespace(is_enabled=lambda _: is_upgraded))
    )
    made.consent, made.own_endpoint = consent, lambda: endpoint(is_encrypted=True, **own)
    for exposure in (Exposure.NO_KEYS, Exposure.NO_TLS):
        made.on_report(
            ReportExposure(1, "Kafka gateway", Address("0.0.0.0", 9092), exposure),
            Address("10.0.0.2", 5),
            0,
        )
    return made


def test_replica_of_release_0_6_is_upgrading_until_the_features_are_enabled():
    assert ListenPolicy.from_counts({}) is ListenPolicy.UPGRADING
    for is_upgraded, expected in ((False, ListenPolicy.UPGRADING), (True, ListenPolicy.CLOSED)):
        counts = {POLICY_COUNTER: handler(ListenPolicy.UPGRADING, is_upgraded=is_upgraded).policy}
        assert ListenPolicy.from_counts(counts) is expected


def test_reports_are_problems_until_they_expire():
    replica = handler(ListenPolicy.UPGRADING)
    without_keys, without_tls = exposure_problems(replica.exposed(1))
    assert "console, the Kafka gateway at 10.0.0.2:9092: " in without_keys
    assert "through the Kafka gateway at 10.0.0.2:9092: " in without_tls
    (own,) = exposure_problems(replica.exposed(REPORT_VALID_S))
    assert "gateway" not in own


@pytest.mark.parametrize(
    "replica", [handler(ListenPolicy.OPEN), handler(ListenPolicy.UPGRADING, has_key=True)]
)
def test_open_or_required_keys_settle_only_the_reports_about_keys(replica):
    (problem,) = exposure_problems(replica.exposed(1))
    assert "--tls-cert" in problem

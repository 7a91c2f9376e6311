"""Reloading of certificates, and the leader's list of their expiry times."""

import shutil
import ssl
from contextlib import suppress
from ipaddress import ip_address

import pytest
from cryptography.x509 import DNSName, IPAddress

from corfu.gateway.tls import HANDSHAKE_LOG_INTERVAL_S, HandshakeLog, TlsContext, certified_address
from corfu.messages import (
    REPORT_VALID_S,
    REPORTS_MAX,
    LoginCounters,
    ReplicaFindings,
    ReportCertificate,
    ReportLogins,
)
from corfu.sequencer.handlers.gateway_reports import CertificateList, LoginCounterList
from corfu.types import Address
from tests.certificates import CertificateAuthority, issue
from tests.health import gateway_metrics


def expiries(tls, polls):
    return [tls.poll() or tls.expires_s for _ in range(polls)]


def test_certificate_behind_a_replaced_link_is_loaded_once_it_is_stable(tmp_path):
    issue(tmp_path / "old", 100)
    issue(tmp_path / "renewed", 200)
    (link := tmp_path / "live").symlink_to("old")
    tls = TlsContext(str(link), None)
    link.unlink()
    assert expiries(tls, 2) == [100, 100]
    link.symlink_to("renewed")
    assert expiries(tls, 2) == [100, 200]


def test_certificate_without_its_key_warns_once_and_loads_when_the_key_arrives(tmp_path, caplog):
    issue(file := tmp_path / "crt", 100)
    tls = TlsContext(str(file), str(shutil.copy(file, tmp_path / "key")))
    issue(file, 200)
    assert expiries(tls, 4) == [100] * 4
    assert caplog.text.count("keeping the old certificate") == 1
    shutil.copy(file, tmp_path / "key")
    assert expiries(tls, 2) == [100, 200]


def test_chain_expires_with_its_earliest_certificate(tmp_path):
    issue(file := tmp_path / "crt", 200)
    file.write_text(file.read_text() + issue(tmp_path / "intermediate", 100))
    assert TlsContext(str(file), None).expires_s == 100


@pytest.mark.parametrize(
    ("hosts", "advertised"),
    [
        ([DNSName("localhost")], "localhost"),
        ([DNSName("localhost"), IPAddress(ip_address("127.0.0.1"))], "127.0.0.1"),
        ([], "127.0.0.1"),
    ],
)
def test_localhost_is_advertised_by_name_only_if_the_certificate_needs_it(
    tmp_path, hosts, advertised
):
    issue(file := tmp_path / "crt", 100, hosts=hosts)
    tls = TlsContext(str(file), None)
    assert certified_address(Address("127.0.0.1", 1), tls) == (advertised, 1)
    assert certified_address(Address("gateway", 1), tls) == ("gateway", 1)


def test_leader_keeps_the_earliest_valid_reports_until_they_are_stale():
    listed = CertificateList()
    for name in ("a\nb", "a" * 301):
        listed.on_report(ReportCertificate(1, name, 0), None, 0)
    for number in reversed(range(REPORTS_MAX + 5)):
        listed.on_report(ReportCertificate(1, f"host:{number}", number), None, 0)
    assert sorted(dict(listed.recent(1)).values()) == list(range(REPORTS_MAX))
    assert listed.recent(REPORT_VALID_S) == ()


def test_gateways_with_one_address_are_listed_with_the_earliest_expiry():
    listed = CertificateList()
    for host, expires_s in (("a", 9), ("b", 5), ("c", 7)):
        listed.on_report(ReportCertificate(1, "balancer:1", expires_s), Address(host, 1), 0)
    assert listed.recent(1) == (("balancer:1", 5),)


def test_leader_lists_a_limited_number_of_recent_login_reports():
    listed = LoginCounterList()
    for name in ("a\n", "x" * 301, *map(str, range(REPORTS_MAX + 1))):
        listed.on_report(ReportLogins(1, name, LoginCounters()), None, 0)
    listed.on_report(ReportLogins(1, "0", LoginCounters(jwks_failing=1)), None, 1)
    assert dict(listed.recent(1)).keys() == set(map(str, range(REPORTS_MAX)))
    found = gateway_metrics(ReplicaFindings(logins=listed.recent(REPORT_VALID_S)))
    assert [e[1:] for e in found if e[0] == "corfu_gateway_jwks_failing"] == [({"gateway": "0"}, 1)]


def handshake(tls, certificate):
    """Connect in memory, and return the certificate that the server has verified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(certificate)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = context.wrap_bio(down, up), tls.context.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server.getpeercert()


def test_issuing_ca_is_trusted_alone_and_refusals_are_logged(tmp_path, caplog, monkeypatch):
    root = CertificateAuthority(tmp_path / "root")
    own, sibling = (CertificateAuthority(tmp_path / name, root) for name in ("own", "sibling"))
    tls = TlsContext(root.issue("gateway"), None, str(own.file), requires_certificate=False)
    times = iter([0, 1, 2, HANDSHAKE_LOG_INTERVAL_S])
    monkeypatch.setattr(tls.context.sslobject_class, "failures", HandshakeLog(times.__next__))
    assert handshake(tls, own.issue("ads"))["subject"] == ((("commonName", "ads"),),)
    foreign = sibling.issue("ads")
    for certificate in (foreign, foreign, own.issue("ads", 100), foreign):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(tls, certificate)
    own.file.write_bytes(own.file.read_bytes() + root.file.read_bytes())
    tls.reload()
    lines = [each.message for each in caplog.records if each.levelname == "WARNING"]
    for part, line in zip(("issuer", "expired", "1 earlier", "its parent"), lines, strict=True):
        assert part in line

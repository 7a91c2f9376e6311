"""Test helpers: statuses with chosen parts, and their findings as sentences."""

from dataclasses import replace

from corfu.health import checks
from corfu.health.status import ServerSample
from corfu.messages import NO_FINDINGS


def texts(problems):
    return tuple(map(str, problems))


def status_with(status, counts=None, findings=NO_FINDINGS, **fields):
    """Check `status` again, with the servers' counters, the leader's findings and other fields."""
    counts = {status.best_address: {"has_findings": 1}, **(counts or {})}
    servers = tuple(
        ServerSample(
            name, at, counts.get(at), 0, findings if at == status.best_address else NO_FINDINGS
        )
        for name, _, at in status.server_names
    )
    # Without a version in its counters, a server counts as too old.
    servers = tuple(
        e if e.counts is None else replace(e, counts={"version_0.7.0": 1, **e.counts})
        for e in servers
    )
    return checks.checked(replace(status, servers=servers, **fields))


def omit_checks(monkeypatch, *omitted, added=()):
    """Plant a bug: the status lacks some checks, and has others instead."""
    assert {*omitted} <= {*checks.CHECKS}
    monkeypatch.setattr(checks, "CHECKS", (*(e for e in checks.CHECKS if e not in omitted), *added))

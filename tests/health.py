"""Test helpers: statuses with chosen parts, and their findings as sentences."""

import re
from dataclasses import replace
from types import SimpleNamespace

from corfu.health import checks
from corfu.health.status import ServerSample
from corfu.messages import NO_FINDINGS
from corfu.tools.console.gateway_metrics import add_gateway_metrics
from corfu.tools.console.metric_writer import MetricWriter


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


def metrics_of(add, *arguments):
    """Return the samples that a function writes: their names, labels and values."""
    add(out := MetricWriter(), *arguments)
    samples = (re.fullmatch(r"(\w+)(.*) (\S+)", each) for each in out.lines if each[0] != "#")
    return [(e[1], dict(re.findall(r'(\w+)="(.*?)"', e[2])), float(e[3])) for e in samples]


def gateway_metrics(findings=NO_FINDINGS, **fields):
    """Return the samples about the gateways in a status with these findings and fields."""
    status = SimpleNamespace(**{"kinesis": (), "pulsar": (), "leader_findings": findings} | fields)
    return metrics_of(add_gateway_metrics, status, None)

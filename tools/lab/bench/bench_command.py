"""The `corfu bench` command group."""

from __future__ import annotations

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.main import LazyGroup

COMMANDS: dict[str, str] = {
    "append": "corfu.tools.lab.bench.commands.append:append",
    "read": "corfu.tools.lab.bench.commands.read:read",
    "readers": "corfu.tools.lab.bench.commands.readers:readers",
    "follow": "corfu.tools.lab.bench.commands.follow:follow",
    "quiet": "corfu.tools.lab.bench.commands.quiet:quiet",
    "index": "corfu.tools.lab.bench.commands.index:index",
    "idle-topics": "corfu.tools.lab.bench.commands.idle_topics:idle_topics",
    "neighbours": "corfu.tools.lab.bench.commands.neighbours:neighbours",
    "tokens": "corfu.tools.lab.bench.commands.tokens:tokens",
    "cursors": "corfu.tools.lab.bench.commands.cursors:cursors",
    "mixed": "corfu.tools.lab.bench.commands.mixed:mixed",
    "group": "corfu.tools.lab.bench.commands.group:group",
    "large": "corfu.tools.lab.bench.commands.large:large",
    "archive": "corfu.tools.lab.bench.commands.archive:archive",
    "transactions": "corfu.tools.lab.bench.commands.transactions:transactions",
    "queue": "corfu.tools.lab.bench.commands.queue:queue",
    "cli": "corfu.tools.lab.bench.commands.cli:cli",
    "arrow": "corfu.tools.lab.bench.commands.arrow:arrow",
    "keys": "corfu.tools.lab.bench.commands.encryption:keys",
    "flood": "corfu.tools.lab.bench.commands.encryption:flood",
    "disk": "corfu.tools.lab.bench.commands.disk:disk",
    "restart": "corfu.tools.lab.bench.commands.restart:restart",
    "idle": "corfu.tools.lab.bench.commands.idle:idle",
    "producer": "corfu.tools.lab.bench.commands.producer:producer",
    "calls": "corfu.tools.lab.bench.commands.calls:calls",
    "compare": "corfu.tools.lab.bench.commands.compare:compare_command",
    "shared": "corfu.tools.lab.bench.commands.shared:shared",
    "kafka": "corfu.tools.lab.bench.commands.kafka:kafka",
    "tenants": "corfu.tools.lab.bench.commands.tenants:tenants",
    "kinesis": "corfu.tools.lab.bench.commands.kinesis:kinesis",
    "pulsar": "corfu.tools.lab.bench.commands.pulsar:pulsar",
    "network": "corfu.tools.lab.bench.commands.network:network",
    "scale": "corfu.tools.lab.bench.commands.scale:scale",
}
"""Maps each command name to `module:attribute`, which is imported on first use."""


EPILOG = f"""\
\b
Examples:
  corfu bench append                       throughput of one producer on a temporary cluster
  corfu bench append --serial --sync os    latency of a single append
  corfu bench disk                         raw disk throughput, as a baseline
  corfu bench mixed --cluster 127.0.0.1:9700 --seconds 60 -o json

{STATUS_HELP}"""


@click.group(cls=LazyGroup, locations=COMMANDS, epilog=EPILOG)
def bench() -> None:
    """Measure a cluster's throughput, latency and CPU usage."""

"""The `corfu bench` command group."""

from __future__ import annotations

import click

from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.main import LazyGroup

COMMANDS: dict[str, str] = {
    "append": "corfu.tools.lab.bench.commands.append:append",
    "read": "corfu.tools.lab.bench.commands.read:read",
    "follow": "corfu.tools.lab.bench.commands.follow:follow",
    "tokens": "corfu.tools.lab.bench.commands.tokens:tokens",
    "disk": "corfu.tools.lab.bench.commands.disk:disk",
    "calls": "corfu.tools.lab.bench.commands.calls:calls",
    "compare": "corfu.tools.lab.bench.commands.compare:compare_command",
    "kafka": "corfu.tools.lab.bench.commands.kafka:kafka",
    "network": "corfu.tools.lab.bench.commands.network:network",
}
"""Maps each command name to `module:attribute`, which is imported on first use."""


EPILOG = f"""\
\b
Examples:
  corfu bench append                       throughput of one producer on a temporary cluster
  corfu bench append --serial --sync os    latency of a single append
  corfu bench disk                         raw disk throughput, as a baseline
  corfu bench calls --work 'Table.*'       costs of the calls on tables, and their cliffs

{STATUS_HELP}"""


@click.group(cls=LazyGroup, locations=COMMANDS, epilog=EPILOG)
def bench() -> None:
    """Measure a cluster's throughput, latency and CPU usage."""

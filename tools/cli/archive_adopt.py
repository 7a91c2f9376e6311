"""`corfu archive adopt`: let the configs of existing Kafka topics delete and compact records."""

from __future__ import annotations

import json
from collections.abc import Sequence

import click

import corfu
from corfu.client.directory import checked_name
from corfu.client.log_client import LogClient
from corfu.keys import Role
from corfu.messages import PolicyOwner

from .completion import complete_stream
from .failure import CommandError, Status
from .options import cluster_option, output_option, require_role, timeout_option
from .prompts import confirm_or_fail, on_terminal
from .retention_archived import StreamPlan, apply_stream_plan, plan_stream
from .runner import run
from .stream_policy import read_state, topic_policies


@click.command(
    epilog="""\
\b
Examples:
  corfu archive show                          lists the topics that are not adopted
  corfu archive adopt clicks prices --dry-run
  corfu archive adopt clicks prices

The configs of a topic that existed before the archive was turned on only protect its records from
the log's retention. After this command, its retention.ms, retention.bytes and cleanup.policy also
delete records, and so do Kafka's DeleteRecords and DeleteTopics. This replaces a policy that was
set with `corfu retention set --stream`.
"""
)
@click.argument("topics", nargs=-1, required=True, shell_complete=complete_stream)
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@cluster_option
@timeout_option
@output_option
def adopt(
    topics: tuple[str, ...], dry_run: bool, yes: bool, cluster: str, timeout: float, output: str
) -> None:
    """Let the configs of Kafka topics delete and compact their records."""
    names = [checked_name(name) for name in dict.fromkeys(topics)]

    async def make_plans() -> list[StreamPlan]:
        async with corfu.connect(cluster, timeout=timeout) as log:
            return await _plan(log, names)

    async def apply() -> None:
        async with corfu.connect(cluster, timeout=timeout) as log:
            for plan in plans:
                await apply_stream_plan(log, plan)

    if not dry_run:
        require_role(Role.ADMIN, "adopting a topic")
    plans = run(make_plans())
    if not dry_run:
        if not yes and on_terminal() and any(plan.may_delete for plan in plans):
            question = f"{_describe(plans, dry_run=True)}\nDeletions are permanent. Adopt them?"
            confirm_or_fail(question, "no topic was adopted")
        run(apply())
    if output == "json":
        click.echo(json.dumps([{"dry_run": dry_run, **plan.as_json()} for plan in plans]))
    else:
        click.echo(_describe(plans, dry_run=dry_run))


async def _plan(log: LogClient, names: Sequence[str]) -> list[StreamPlan]:
    # The states are read first. If a gateway changes a policy afterwards, the adoption is refused.
    states = {name: await read_state(log, name) for name in names}
    policies = await topic_policies(log)
    if others := [name for name in names if name not in policies]:
        raise CommandError(
            f"{others[0]} is not a Kafka topic: use corfu retention set --stream {others[0]}",
            Status.USAGE,
        )
    return [
        await plan_stream(log, name, state, PolicyOwner.TOPIC, policies[name])
        for name, state in states.items()
    ]


def _describe(plans: Sequence[StreamPlan], *, dry_run: bool) -> str:
    deletes = "would delete" if dry_run else "deletes"
    return "\n".join(
        f"{plan.keeps_text(dry_run=dry_run)}\n  {deletes} from the archive: {plan.deletes_text()}"
        for plan in plans
    )

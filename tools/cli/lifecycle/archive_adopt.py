"""`corfu archive adopt`: let the configs of existing Kafka topics delete and compact records."""

from __future__ import annotations

from collections.abc import Sequence

import click

from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.keys import Role
from corfu.messages import PolicyOwner
from corfu.tools.cli.common.common_options import CommonOptions, common_options, yes_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.reports.stream_policy import read_state, topic_policies

from .retention_archived import StreamPlan, apply_stream_plan, plan_stream


@click.command(
    epilog="""\
\b
Examples:
  corfu archive show                          lists the topics that are not adopted
  corfu archive adopt clicks prices --dry-run
  corfu archive adopt clicks prices

The configs of a topic that existed before you ran `corfu archive on` only protect its records from
the log's retention. After this command, its retention.ms, retention.bytes and cleanup.policy also
delete records, and so do Kafka's DeleteRecords and DeleteTopics. This replaces a policy that was
set with `corfu retention set --stream`.
"""
)
@click.argument("topics", nargs=-1, required=True, shell_complete=complete_stream)
@click.option("--dry-run", is_flag=True, help="Print what would be deleted, and change nothing.")
@yes_option
@common_options
def adopt(topics: tuple[str, ...], opts: CommonOptions) -> None:
    """Let the configs of Kafka topics delete and compact their records."""
    names = [checked_name(name) for name in dict.fromkeys(topics)]

    async def apply(log: LogClient) -> None:
        for plan in plans:
            await apply_stream_plan(log, plan)

    if not opts.dry_run:
        require_role(Role.ADMIN, "adopting a topic")
    plans = opts.run(lambda log: _plan(log, names))
    if opts.must_confirm and any(plan.may_delete for plan in plans):
        question = f"{_describe(plans, dry_run=True)}\nDeletions are permanent. Adopt them?"
        confirm_or_fail(question, "no topic was adopted")
    if not opts.dry_run:
        opts.run(apply)
    rows = [{"dry_run": opts.dry_run, **plan.as_json()} for plan in plans]
    opts.report(rows, _describe(plans, dry_run=opts.dry_run))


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

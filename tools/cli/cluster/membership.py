"""`corfu sequencer add`, `remove` and `replace`: changes of the set of replicas."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable, Sequence

import click

from corfu.cluster.addresses import parse_addresses, parse_reachable
from corfu.cluster.goals import NO_REPLICA, REPLICA_GOAL_KINDS, Goal, GoalKind, GoalStatus
from corfu.cluster.layout import Replica
from corfu.errors import UsageError
from corfu.health.replicas import even_size_remarks
from corfu.health.status import ClusterStatus
from corfu.messages import StatusIs
from corfu.sequencer.state.membership import REPLICAS_MAX
from corfu.tools.cli.common.arguments import ParsedType
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.connections import ask_replicas, cluster_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import run
from corfu.types import Address, GoalId, ReplicaId

from .goals import GOAL_HELP, goal_options, run_goals


def _parse_address(text: str) -> Address:
    try:
        return parse_reachable(text)
    except UsageError as error:
        raise ValueError(f"{error} (such as 10.0.0.4:9700)") from None


_ADDRESS = ParsedType("address", _parse_address)

_NEW_REPLICA_EXAMPLE = """\
  corfu-sequencer format /data/replica-4 --id 4 --join 10.0.0.1:9700,10.0.0.2:9700
  corfu-sequencer start /data/replica-4 --listen 10.0.0.4:9700"""

_COMMON_HELP = f"""\
Running clients and servers follow the change. The command prints the new cluster string, for those
that start later. If a change waits, repeat the command to see why.

{GOAL_HELP}"""


@click.command(
    epilog=f"""\
\b
Examples:
{_NEW_REPLICA_EXAMPLE}
  corfu sequencer add 10.0.0.4:9700 10.0.0.5:9700 --dry-run
  corfu sequencer add 10.0.0.4:9700 10.0.0.5:9700

Each new replica must already be running, formatted with --join and an id that has never been used.
It copies the state before it votes. Aim for 3 or 5 replicas; at most {REPLICAS_MAX} are possible.

{_COMMON_HELP}
""",
)
@click.argument("addresses", type=_ADDRESS, nargs=-1, required=True, metavar="ADDRESS...")
@click.option("--undo", is_flag=True, help="Cancel the addition of replicas that have not joined.")
@goal_options
def add(addresses: tuple[Address, ...], undo: bool, no_wait: bool, opts: CommonOptions) -> None:
    """Add the replicas that run at the given addresses."""
    health = cluster_health(opts)
    replicas = [_new_replica(at, health.best, opts, undo=undo) for at in dict.fromkeys(addresses)]
    if len({each.id for each in replicas}) < len(replicas):
        raise CommandError("refused: two of the new replicas have the same id", Status.NO)
    _change([_goal(GoalKind.ADD_REPLICA, each) for each in replicas], health, opts, undo, no_wait)


@click.command(
    epilog=f"""\
\b
Examples:
  corfu sequencer rm 4 5 --dry-run
  corfu sequencer rm 4 5

The command is refused unless a majority of the remaining replicas is running. A leader transfers
leadership first. A removed replica exits with status 4. Keep it running until the command is done.

{_COMMON_HELP}
""",
)
@click.argument(
    "replicas", type=click.IntRange(1, 2**32 - 1), nargs=-1, required=True, metavar="REPLICA..."
)
@click.option("--undo", is_flag=True, help="Cancel the removal of replicas that have not left.")
@goal_options
def rm(replicas: tuple[ReplicaId, ...], undo: bool, no_wait: bool, opts: CommonOptions) -> None:
    """Remove the replicas with the given ids."""
    health = cluster_health(opts)
    # Stopped replicas go first, which keeps the most votes. The leader goes last.
    stopped = _stopped(health)
    ids = sorted({*replicas}, key=lambda id_: (id_ not in stopped, id_ == health.best.leader, id_))
    _change([_goal(GoalKind.REMOVE_REPLICA, None, id_) for id_ in ids], health, opts, undo, no_wait)


@click.command(
    epilog=f"""\
\b
Examples:
{_NEW_REPLICA_EXAMPLE}
  corfu sequencer replace 3 10.0.0.4:9700 --dry-run
  corfu sequencer replace 3 10.0.0.4:9700

The new replica must already be running, formatted with --join and an id that has never been used.
Only one replica can be replaced at a time. The old replica leaves the cluster; if it is still
running, it exits with status 4. A cluster's only replica must run until the command is done.

{_COMMON_HELP}
""",
)
@click.argument("old", type=click.IntRange(1, 2**32 - 1))
@click.argument("address", type=_ADDRESS, metavar="NEW-ADDRESS")
@click.option(
    "--undo", is_flag=True, help="Cancel the replacement if the new replica has not joined."
)
@goal_options
def replace(
    old: ReplicaId, address: Address, undo: bool, no_wait: bool, opts: CommonOptions
) -> None:
    """Replace the replica OLD with the replica that runs at NEW-ADDRESS."""
    health = cluster_health(opts)
    new = _new_replica(address, health.best, opts, undo=undo)
    _change([_goal(GoalKind.REPLACE_REPLICA, new, old)], health, opts, undo, no_wait)


def _goal(kind: GoalKind, new: Replica | None, old: ReplicaId = NO_REPLICA) -> Goal:
    return Goal(GoalId(os.urandom(16)), kind, (), new, old)


def _active_goals(status: StatusIs) -> list[Goal]:
    return [
        each.goal
        for each in status.goal_records
        if each.status is GoalStatus.ACTIVE and each.goal.kind in REPLICA_GOAL_KINDS
    ]


def _stopped(health: ClusterStatus) -> set[ReplicaId | None]:
    return {each.id for each in health.replicas if each.answer is None}


def _new_replica(address: Address, status: StatusIs, opts: CommonOptions, *, undo: bool) -> Replica:
    """Return the replica at an address. To cancel its goal, it need not be running."""
    for goal in _active_goals(status) if undo else ():
        if goal.replica is not None and goal.replica.address == address:
            return goal.replica
    answers = run(ask_replicas((address,), opts.status_timeout_s))
    if not answers:
        raise CommandError(
            f"no replica answers at {address}: format one with --join and start it (see --help)",
            Status.UNAVAILABLE,
        )
    if answers[0].layout.cluster != status.layout.cluster:
        text = f"refused: the replica at {address} is of another cluster: format it with --join"
        raise CommandError(text, Status.NO)
    return Replica(answers[0].replica, answers[0].incarnation, address)


def _members_after(status: StatusIs, goals: Iterable[Goal]) -> dict[ReplicaId, Address]:
    members = {each.replica: each.address for each in status.replicas}
    for goal in goals:
        members.pop(goal.replaced, None)
        if goal.replica is not None:
            members.setdefault(goal.replica.id, goal.replica.address)
    return dict(sorted(members.items()))


def _check_result(members: dict[ReplicaId, Address], health: ClusterStatus) -> None:
    """Refuse several goals before any is submitted, if the leader would refuse a later one."""
    if not 1 <= len(members) <= REPLICAS_MAX:
        text = f"refused: a cluster has 1 to {REPLICAS_MAX} replicas, not {len(members)}"
        raise CommandError(text, Status.NO)
    stopped = [id_ for id_ in members if id_ in _stopped(health)]
    if 2 * len(stopped) >= len(members):
        raise CommandError(
            f"refused: replicas {stopped} do not answer: the remaining replicas might not be a "
            "majority; start them, or remove or replace them first",
            Status.NO,
        )


def _change(
    goals: Sequence[Goal], health: ClusterStatus, opts: CommonOptions, undo: bool, no_wait: bool
) -> None:
    """Run the goals, and print the cluster string that results from them."""
    others = [each for each in _active_goals(health.best) if not any(map(each.same_request, goals))]
    members = _members_after(health.best, others if undo else (*others, *goals))
    if len(goals) > 1 and not undo:
        _check_result(members, health)
    cluster = ",".join(map(str, members.values()))
    # The given replicas may all stop while the command runs.
    known = dict.fromkeys((*parse_addresses(opts.cluster), *members.values()))
    opts = dataclasses.replace(opts, cluster=",".join(map(str, known)))
    try:
        run_goals(goals, opts, undo=undo, no_wait=no_wait, json_fields={"cluster": cluster})
    except KeyboardInterrupt:
        click.echo(f"the cluster string will be {cluster}", err=True)
        raise
    if not opts.as_json and not undo:
        for remark in even_size_remarks(len(members)):
            click.echo(f"note: {remark}")
        click.echo(
            f"the cluster string {'will be' if opts.dry_run or no_wait else 'is now'} {cluster}"
        )

"""`corfu sequencer`: show and change the replicas, transfer leadership, and upgrade."""

from __future__ import annotations

import json

import click

from corfu.admin.sequencer_client import (
    ReplicaRow,
    replica_rows,
    transfer_plan,
)
from corfu.client.log_client import LogClient
from corfu.cluster.features import NEWEST_VERSION
from corfu.cluster.kafka_gateways import name_in_label
from corfu.gateway.kafka.state.levels import LATEST_LEVEL, level_in_label
from corfu.health.status import ClusterStatus
from corfu.keys import Role
from corfu.messages import GATEWAYS_GROUP, DirectoryIs, GetDirectory, GetGroup, GroupIs
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    dry_run_option,
)
from corfu.tools.cli.common.connections import cluster_health, transfer_leader
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import plain_table, short, table_console
from corfu.types import ReplicaId

from .membership import add, replace, rm


@click.group(
    epilog="""\
\b
Examples:
  corfu sequencer status                     show the leader and each replica's progress
  corfu sequencer transfer 2                 make replica 2 the leader
  corfu sequencer add 10.0.0.4:9700          add the replica at that address
  corfu sequencer rm 4 5                     remove two replicas
  corfu sequencer replace 3 10.0.0.4:9700    replace replica 3 with the one at that address
  corfu sequencer upgrade                    enable the features of a new release
""",
)
def sequencer() -> None:
    """Inspect, add, remove or replace replicas, or transfer leadership."""


for _command in (add, rm, replace):
    sequencer.add_command(_command)


@sequencer.command(
    "status",
    epilog="""\
\b
Examples:
  corfu sequencer status
  corfu sequencer status -o json | python -m json.tool

Roles: leads, follows, electing (requesting promises), in doubt (its journal may lack votes, so it
does not vote until it has caught up from the others), down. "behind" is the number of chosen Paxos
slots that the replica has not applied yet.
""",
)
@common_options
def status(opts: CommonOptions) -> None:
    """Show the role, ballot and progress of each replica."""
    health = cluster_health(opts)
    if opts.as_json:
        click.echo(json.dumps(as_json(health), indent=2))
    else:
        _print(health)


def as_json(health: ClusterStatus) -> dict[str, object]:
    """Return what `-o json` prints."""
    leader = health.leader
    return {
        "leader": None if leader is None else leader.replica,
        "epoch": health.best.layout.epoch,
        "members": [member.replica for member in health.best.replicas],
        "majority": len(health.best.replicas) // 2 + 1,
        "replicas": [_line_json(line) for line in replica_rows(health)],
    }


def _line_json(line: ReplicaRow) -> dict[str, object]:
    member, answer = line.member, line.answer
    row: dict[str, object] = {
        "id": member.replica,
        "incarnation": member.incarnation.hex(),
        "address": str(member.address),
        "role": line.role,
    }
    if answer is None:
        return row
    return row | {
        "grants": answer.granting,
        "votes": answer.votes,
        "ballot": [answer.ballot.round, answer.ballot.replica],
        "leader": answer.leader,
        "leader_heard_ms": answer.leader_heard_ms,
        "chosen": answer.chosen_until,
        "applied": answer.applied,
        "behind": line.behind,
        "snapshot": answer.snapshot,
    }


def _print(health: ClusterStatus) -> None:
    console = table_console()
    lines = replica_rows(health)
    up = sum(line.answer is not None for line in lines)
    leader = "none" if health.leader is None else f"replica {health.leader.replica}"
    console.print(
        f"leader: {leader}, epoch {health.best.layout.epoch}, {up} of {len(lines)} members answer "
        f"(a majority is {len(lines) // 2 + 1})",
        soft_wrap=True,
    )
    table = plain_table(
        *("replica", "incarnation", "address", "role", "ballot", "chosen", "applied", "behind"),
        *("snapshot", "leader seen"),
    )
    for line in lines:
        member, answer = line.member, line.answer
        row = [str(member.replica), short(member.incarnation), str(member.address), line.role]
        if answer is not None:
            row += [
                f"{answer.ballot.round}.{answer.ballot.replica}",
                str(answer.chosen_until),
                str(answer.applied),
                str(line.behind),
                str(answer.snapshot),
                _leader_text(answer.leader, answer.leader_heard_ms, member.replica),
            ]
        table.add_row(*row)
    console.print(table)
    for line in lines:
        if line.answer is not None and not line.answer.votes:
            console.print(f"replica {line.member.replica} does not vote", style="red")


def _leader_text(leader: ReplicaId | None, heard_ms: int | None, own: ReplicaId) -> str:
    if leader is None or heard_ms is None:
        return "none"
    return "itself" if leader == own else f"{leader}, {heard_ms} ms ago"


@sequencer.command(
    "transfer",
    epilog="""\
\b
Examples:
  corfu sequencer transfer 2 --dry-run
  corfu sequencer transfer 2

The leader asks replica 2 to start an election, and keeps serving until that replica has won.
Appends pause for one epoch change. Use this before stopping the leader's machine: it is faster than
a failover.

Exit status: 0 the replica leads (for a dry run: the transfer is possible), 1 refused, 2 invalid
usage, 3 no leader responds, 4 the transfer was requested but did not finish in time.
""",
)
@click.argument("replica", type=click.IntRange(1))
@dry_run_option
@common_options
def transfer(replica: int, opts: CommonOptions) -> None:
    """Transfer leadership to REPLICA."""
    before, epoch = run(
        transfer_leader(opts.cluster, ReplicaId(replica), opts.timeout, dry_run=opts.dry_run)
    )
    if opts.as_json:
        row = {
            "leader_before": before,
            "leader": before if opts.dry_run else replica,
            "epoch": epoch,
        }
        click.echo(json.dumps(row, indent=2))
    elif before == replica:
        click.echo(f"replica {replica} leads already")
    elif opts.dry_run:
        click.echo(f"plan: {transfer_plan(before, replica)}")
    else:
        click.echo(f"replica {replica} leads, epoch {epoch}; the previous leader was {before}")


@sequencer.command(
    epilog="""\
\b
Examples:
  corfu sequencer upgrade

Run this command after you have upgraded all servers and gateways, and while all replicas run. It
enables the features that would prevent a downgrade, and cannot be undone. A new cluster already has
them. It is refused while corfu status reports a process that listens without keys or TLS.

See docs/operate/upgrades.md.
""",
)
@common_options
def upgrade(opts: CommonOptions) -> None:
    """Enable the features of this release after upgrading all servers."""
    require_role(Role.ADMIN, "enabling features")
    version = opts.run(enable_features)
    if version < NEWEST_VERSION:
        raise CommandError(
            f"the leader runs an earlier release, so only version {version} is enabled: upgrade "
            "all replicas, and run this command again",
            Status.NO,
        )
    opts.report({"feature_version": version}, f"the features of version {version} are enabled")


async def enable_features(log: LogClient) -> int:
    """Enable the features and raise the gateway level. Return the cluster's version."""
    # Imported late because it is slow to load, and `corfu --help` loads this module.
    from corfu.gateway.kafka.broker.upgrade import raise_level

    directory, deadline = log.directory, log.internals.deadline(None)
    query = GetDirectory(log.endpoint.new_request())
    replica = await directory.expect(DirectoryIs, query, deadline, "get the leader's version")
    # Replicas are upgraded before gateways, so an old one is reported first.
    if replica.version >= NEWEST_VERSION and await directory.has_gateways(deadline):
        request = GetGroup(log.endpoint.new_request(), GATEWAYS_GROUP)
        group = await directory.expect(GroupIs, request, deadline, "list the Kafka gateways")
        labels = [each.label for each in group.members if each.label]
        if old := [name_in_label(e) for e in labels if level_in_label(e) < LATEST_LEVEL]:
            names = " and ".join([f"the Kafka gateway {escape_name(each)}" for each in old])
            raise CommandError(f"first upgrade {names}", Status.NO)
    version = await directory.enable_features(log.internals.deadline(None))
    if version >= NEWEST_VERSION:
        await raise_level(log)
    return version

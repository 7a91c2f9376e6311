"""`corfu retention` in a cluster whose archive is on: for one stream, and for all the others."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass
from functools import partial

import click
from msgspec.structs import replace

from corfu.admin.stream_policies import apply_policy
from corfu.api.policy_arguments import TOMBSTONES_S
from corfu.archiver.worker.kafka_offsets import CheckpointReader
from corfu.archiver.worker.reader_progress import ProgressReader
from corfu.client.directory.client import checked_name
from corfu.client.directory.trim_holds import read_trim_holds
from corfu.client.log_client import LogClient
from corfu.cluster.holds import CONSUMER_KINDS
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.health.archive import PAUSED
from corfu.messages import (
    KEEP_FOREVER,
    AgesAre,
    ArchiveStatus,
    GetAges,
    GuardedKind,
    PolicyOwner,
    Retention,
    RetentionIs,
    StreamPolicy,
    StreamState,
)
from corfu.text.commands import command_text
from corfu.text.display import retention_text, size_text
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.reports.room_checks import check_deletion_room
from corfu.tools.cli.reports.stream_policy import (
    StreamBytes,
    measure,
    policy_json,
    policy_text,
    read_state,
    read_states,
    topic_policies,
    warn_of_few_copies,
)
from corfu.tools.cli.reports.trim_text import hold_notes
from corfu.types import StreamId


def _archive_notes(status: ArchiveStatus) -> list[str]:
    notes = [PAUSED] if status.config.is_paused else []
    if status.config.is_idle:
        notes.append("sizes are known once the first policy or deletion has activated the archive")
    elif status.archived < status.closed_until:
        notes.append(f"the sizes exclude the offsets from {status.archived:,} on: not archived yet")
    return notes


# One stream.


@dataclass(frozen=True, slots=True)
class StreamPlan:
    """A stream's state before and after a change, and what it then deletes."""

    name: str
    old: StreamState
    new: StreamState
    size: StreamBytes
    log_retention: Retention
    status: ArchiveStatus
    kept_for: list[str] = dataclasses.field(default_factory=list)

    @property
    def starts_compaction(self) -> bool:
        """Whether the change deletes records by key, which cannot be measured in advance."""

        def compacts(state: StreamState) -> bool:
            return state.policy.compacts and state.owner is not PolicyOwner.UNADOPTED

        return compacts(self.new) and not compacts(self.old)

    @property
    def shortens_expiry(self) -> bool:
        """Whether the change deletes rows of a table sooner, which is not measured either."""
        old_s, new_s = self.old.policy.expiry_s, self.new.policy.expiry_s
        return new_s > 0 and not 0 < old_s <= new_s

    @property
    def may_delete(self) -> bool:
        """Whether the change is known or likely to delete existing records."""
        policy = self.new.policy
        limits = self.log_retention if policy.inherits else policy
        # Records that are not archived yet were not measured.
        is_measured = self.size.due == 0 and self.status.archived >= self.status.closed_until
        has_limit = bool(limits.time_s or limits.size_bytes or policy.deletes_finished)
        return self.starts_compaction or self.shortens_expiry or (has_limit and not is_measured)

    def keeps_text(self, *, dry_run: bool) -> str:
        """Describe the new policy in one line."""
        text = f"stream {self.name} {'would keep' if dry_run else 'keeps'} {policy_text(self.new)}"
        kept = retention_text(self.log_retention.time_s, self.log_retention.size_bytes)
        return f"{text}: {kept}" if self.new.policy == StreamPolicy() else text

    def deletes_text(self) -> str:
        """Describe what the new policy deletes from the archive."""
        if self.shortens_expiry:
            return "each row that was not written within that time"
        if not self.starts_compaction:
            return self.size.due_text
        by_key = "each record whose key has a later record"
        return by_key if self.size.due == 0 else f"{self.size.due_text}, and {by_key}"

    def as_json(self) -> dict[str, object]:
        """Return what `-o json` prints."""
        sizes = {"held_bytes": self.size.kept, "going_bytes": self.size.due}
        return {"stream": self.name, **policy_json(self.new), **sizes}


async def plan_stream(
    log: LogClient, name: str, old: StreamState, owner: PolicyOwner, policy: StreamPolicy
) -> StreamPlan:
    """Measure what a stream would delete with this owner and policy."""
    new = replace(old, owner=owner, policy=policy)
    size = StreamBytes.of(await measure(log, new), old.stream)
    retention = (await log.directory.retention(log.internals.deadline(None))).retention
    status = await log.archive.planned_status(log.internals.deadline(None))
    kept_for = await _reader_notes(log, name, old.stream) if policy.deletes_finished else []
    if size.due:
        kept_for += await hold_notes(log, status.archived, old.stream, CONSUMER_KINDS)
    return StreamPlan(name, old, new, size, retention, status, kept_for)


async def _reader_notes(log: LogClient, name: str, stream: StreamId) -> list[str]:
    """Describe how far the readers without a hold have got."""
    checkpoints = CheckpointReader(log, log.internals.backend.codec, partial(click.echo, err=True))
    message = GetAges(log.endpoint.new_request())
    ages = await log.directory.expect(
        AgesAre, message, log.internals.deadline(None), "read the ages"
    )
    progress = await ProgressReader(log, checkpoints).read({name: stream}, ages)
    lowest = {each.reader: each.offset for each in sorted(progress, reverse=True)}
    return [f"finished records from offset {at:,} on are kept for {e}" for e, at in lowest.items()]


async def apply_stream_plan(log: LogClient, plan: StreamPlan) -> None:
    """Store a plan's policy. Raises UsageError if the policy has changed since it was planned."""
    if plan.status.config.is_idle:
        if (plan.new.owner, plan.new.policy) == (plan.old.owner, plan.old.policy):
            return
        await log.archive.activate(log.internals.deadline(None))
        # Activation gives tables their policies.
        plan = dataclasses.replace(plan, old=await read_state(log, plan.name))
    await apply_policy(
        log.archive, plan.old, plan.new.owner, plan.new.policy, log.internals.deadline(None)
    )


async def _without_own_policy(
    log: LogClient, name: str, old: StreamState
) -> tuple[PolicyOwner, StreamPolicy]:
    """Return what applies without an admin's policy. A topic's configs still protect it.

    The clients of Kinesis or Pulsar may again set the retention of a stream that they own.
    """
    if old.owner in (PolicyOwner.TOPIC, PolicyOwner.UNADOPTED):
        raise CommandError(
            f"the configs of the Kafka topic {name} set its policy: change them, or override them "
            f"with corfu retention set --stream {name}",
            Status.USAGE,
        )
    policy = (await topic_policies(log)).get(name, StreamPolicy())
    if policy != StreamPolicy():
        return PolicyOwner.UNADOPTED, policy
    stream = await StreamRegistry(log, Interface.NATIVE).ownership(
        name, log.internals.deadline(None)
    )
    is_of_gateway = stream.owner in (Interface.KINESIS, Interface.PULSAR)
    return PolicyOwner.GATEWAY if is_of_gateway else PolicyOwner.NOBODY, policy


def change_stream(name: str, policy: StreamPolicy | None, opts: CommonOptions) -> None:
    """Give a stream its own policy, or remove that if `policy` is None."""

    async def make_plan(log: LogClient) -> StreamPlan:
        if policy != KEEP_FOREVER:
            await check_deletion_room(log)
        old = await read_state(log, checked_name(name))
        if policy is None:
            return await plan_stream(log, name, old, *await _without_own_policy(log, name, old))
        if policy != KEEP_FOREVER:
            await warn_of_few_copies(log)
        own, guarded = policy, log.directory.guarded.get(name)
        if policy.time_s and guarded is not None and guarded.kind is GuardedKind.TABLE:
            tombstones_s = policy.tombstones_s or TOMBSTONES_S
            own = replace(policy, compacts=True, tombstones_s=tombstones_s).for_table()
        return await plan_stream(log, name, old, PolicyOwner.ADMIN, own)

    plan = opts.run(make_plan)
    if opts.must_confirm and plan.may_delete:
        confirm_or_fail(
            f"The {plan.keeps_text(dry_run=True)}.\nThis permanently deletes from the archive: "
            f"{plan.deletes_text()}.\nChange the policy?",
            "the policy is unchanged",
        )
    if not opts.dry_run:
        opts.run(lambda log: apply_stream_plan(log, plan))
    _print_stream(plan, opts.output, dry_run=opts.dry_run)


def show_stream(name: str, opts: CommonOptions) -> None:
    """Print a stream's policy, its archived size, and what is deleted next."""

    async def current(log: LogClient) -> StreamPlan:
        state = await read_state(log, checked_name(name))
        return await plan_stream(log, name, state, state.owner, state.policy)

    _print_stream(opts.run(current), opts.output, dry_run=False)


def _print_stream(plan: StreamPlan, output: str, *, dry_run: bool) -> None:
    if output == "json":
        click.echo(json.dumps({"dry_run": dry_run, **plan.as_json()}))
        return
    click.echo(plan.keeps_text(dry_run=dry_run))
    if plan.size.kept is not None:
        start = max(plan.new.start, plan.status.log_start)
        click.echo(f"the archive holds {size_text(plan.size.kept)} of it, from offset {start:,} on")
    click.echo(
        f"{'would delete' if dry_run else 'deletes'} from the archive: {plan.deletes_text()}"
    )
    notes = _archive_notes(plan.status) + plan.kept_for
    if plan.new.owner is PolicyOwner.UNADOPTED:
        adopt = command_text("corfu archive adopt", plan.name)
        notes.append(f"these configs delete nothing until you run {adopt}")
    if plan.old.owner in (PolicyOwner.TOPIC, PolicyOwner.UNADOPTED) and plan.new != plan.old:
        notes.append("this overrides the configs of the Kafka topic")
    for note in notes:
        click.echo(f"note: {note}")


# The log's retention, which covers the streams without a policy of their own.


@dataclass(frozen=True, slots=True)
class LogPlan:
    """The effect of the log's retention on the archive.

    Attributes:
        report: The retention, the log start and the age of the oldest entry.
        size: The archived bytes of the streams that the retention covers.
        own_policies: The number of streams that have their own retention.
        held_back: What keeps the retention from deleting.
    """

    report: RetentionIs
    size: StreamBytes
    own_policies: int
    held_back: list[str]
    status: ArchiveStatus

    @property
    def may_delete(self) -> bool:
        """Whether the retention is known or likely to delete existing records."""
        return self.size.due != 0 or self.status.archived < self.status.closed_until

    def print(self, output: str, *, dry_run: bool) -> None:
        """Print the plan, with the JSON fields that a cluster without an archive has too."""
        report, retention = self.report, self.report.retention
        if output == "json":
            fields = {
                "dry_run": dry_run,
                "time_s": retention.time_s or None,
                "bytes": retention.size_bytes or None,
                "mark_before": report.trim_mark,
                "mark": report.trim_mark,
                "held_bytes": self.size.kept,
                "going_bytes": self.size.due,
                "oldest_s": report.oldest_s,
                "unmeasured_units": [],
                "held_back": self.held_back,
                "streams_with_own_retention": self.own_policies,
            }
            click.echo(json.dumps(fields))
            return
        keeps, deletes = ("would keep", "would delete") if dry_run else ("keeps", "deletes")
        click.echo(f"the log {keeps} {retention_text(retention.time_s, retention.size_bytes)}")
        if self.own_policies:
            others = counted(self.own_policies, "stream")
            click.echo(f"that excludes {others} with another retention: see corfu archive show")
        if self.size.kept is not None:
            click.echo(f"the archive holds {size_text(self.size.kept)} to which that applies")
        if retention.trims:
            click.echo(f"{deletes} from the archive: {self.size.due_text}")
        for note in (*self.held_back, *_archive_notes(self.status)):
            click.echo(f"note: {note}")


async def plan_log(log: LogClient, trial: Retention | None) -> LogPlan:
    """Measure what the log's retention, or else `trial`, deletes from the archive."""
    report = await log.directory.retention(log.internals.deadline(None), trial)
    if trial is not None and trial.trims:
        await warn_of_few_copies(log)
    holds = await read_trim_holds(log, log.internals.deadline(None))
    states, usage = await read_states(log), await measure(log, retention=trial)
    own = {
        stream
        for stream, state in states.items()
        if not state.policy.inherits and state.owner is not PolicyOwner.UNADOPTED
    }
    size = StreamBytes(None, None)
    if usage is not None:
        # Unadopted configs delete nothing by themselves, so the log's retention covers them.
        covered = [each for each in usage.streams if each.stream not in own]
        size = StreamBytes(sum(e.kept_bytes for e in covered), sum(e.due_bytes for e in covered))
    status = await log.archive.status(log.internals.deadline(None))
    held = await hold_notes(log, status.archived, kinds=CONSUMER_KINDS) if size.due else []
    return LogPlan(report, size, len(own), holds.descriptions(report.retention) + held, status)

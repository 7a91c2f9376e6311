"""`corfu stream trim` and `corfu stream drop`: delete the records of one stream."""

from __future__ import annotations

import json
from dataclasses import dataclass

import click
from msgspec.structs import replace

from corfu.admin.empty_ranges import record_empty_range
from corfu.admin.stream_policies import store_deletion
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.keys import Role
from corfu.messages import KEEP_FOREVER, PolicyOwner, StreamState
from corfu.places import trim_end
from corfu.text.display import size_text
from corfu.tools.cli.clients.room_checks import check_deletion_room
from corfu.tools.cli.clients.stream_policy import (
    StreamBytes,
    measure,
    read_state,
    warn_of_few_copies,
)
from corfu.tools.cli.common.arguments import OFFSET, OffsetCommand
from corfu.tools.cli.common.common_options import CommonOptions, change_options, request_deadline
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.lifecycle.archive_progress import wait_for_units, wait_for_worker
from corfu.types import Offset

from .deletion_warnings import deletion_warnings

_EPILOG = """\
This needs a running archiver. The command returns once the storage units have evicted those
offsets, so that no reader gets the records any more. A file of the archive is rewritten once half
of it is deleted; `corfu archive run --purge NAME` rewrites all files that have deleted records of
the stream.
"""


@click.command(
    cls=OffsetCommand,
    epilog=f"""\
\b
Examples:
  corfu stream trim clicks 1700              asks first on a terminal
  corfu stream trim clicks 1700 --dry-run    show the effect without applying it
  corfu stream trim clicks $(corfu tail) --yes

{_EPILOG}""",
)
@click.argument("name", shell_complete=complete_stream)
@click.argument("offset", type=OFFSET)
@change_options
def trim(name: str, offset: Offset, opts: CommonOptions) -> None:
    """Permanently delete a stream's records below the log offset OFFSET."""
    _delete(name, offset, opts)


@click.command(
    epilog=f"""\
\b
Examples:
  corfu stream drop scratch              asks first on a terminal
  corfu stream drop scratch --dry-run    show the effect without applying it

This is refused while a group or a queue reads the stream. A later append creates it again.

{_EPILOG}"""
)
@click.argument("name", shell_complete=complete_stream)
@change_options
def drop(name: str, opts: CommonOptions) -> None:
    """Permanently delete a stream, with its records and its policy."""
    _delete(name, None, opts)


@dataclass(frozen=True, slots=True)
class _Deletion:
    """A planned deletion of the records in `[before, start)`. With `hides`, the name goes too."""

    name: str
    state: StreamState
    before: Offset
    start: Offset
    hides: bool
    size: StreamBytes
    is_all_archived: bool

    @property
    def text(self) -> str:
        """What is deleted, as the object of the verb "delete"."""
        what = f"the records of stream {self.name} below offset {self.start:,}"
        if self.hides:
            what = f"stream {self.name} with all its records"
        if self.size.due is None:
            return what
        more = "" if self.is_all_archived else ", and those that are not archived yet"
        return f"{what}: {size_text(self.size.due)} in the archive{more}"


def _delete(name: str, offset: Offset | None, opts: CommonOptions) -> None:
    if not opts.dry_run:
        require_role(Role.ADMIN, "deleting records")
    plan = opts.run(lambda log: _plan(log, checked_name(name), offset))
    is_change = plan.hides or plan.start > plan.before
    if is_change and opts.must_confirm:
        confirm_or_fail(
            f"This permanently deletes {plan.text}.\nDelete them?", "nothing was deleted"
        )
    if not opts.dry_run:
        # Even without a change, an earlier deletion may still wait for the eviction.
        opts.run(lambda log: _apply(log, plan))
    if opts.as_json:
        starts = {"start_before": plan.before, "start": plan.start}
        report = {
            "dry_run": opts.dry_run,
            "stream": name,
            **starts,
            "archived_bytes": plan.size.due,
        }
        click.echo(json.dumps(report))
    elif is_change:
        click.echo(f"{'would delete' if opts.dry_run else 'deleted'} {plan.text}")
    else:
        click.echo(f"nothing to delete: stream {name} already begins at offset {plan.before:,}")


async def _plan(log: LogClient, name: str, offset: Offset | None) -> _Deletion:
    """Plan a trim at `offset`, or the stream's deletion if that is None."""
    await check_deletion_room(log)
    state = await read_state(log, name)
    status, tail = await log.archive.planned_status(request_deadline(log)), await log.tail()
    before = max(state.start, status.log_start)
    start = max(before, tail if offset is None else trim_end(offset, status.log_start, tail))
    for warning in await deletion_warnings(log, name, start, hides=offset is None):
        warn(warning)
    await warn_of_few_copies(log)
    # Without a policy, the measurement counts only what this deletion removes.
    trial = replace(state, owner=PolicyOwner.ADMIN, policy=KEEP_FOREVER, start=start)
    size = StreamBytes.of(await measure(log, trial), state.stream)
    return _Deletion(name, state, before, start, offset is None, size, start <= status.archived)


async def _apply(log: LogClient, plan: _Deletion) -> None:
    """Store the deletion, and return once no unit serves its records."""
    await log.archive.activate(request_deadline(log))
    deadline, start = request_deadline(log), plan.start
    await record_empty_range(log.internals.backend, log.directory, plan.state, start, deadline)
    await store_deletion(log.archive, plan.state.stream, start, deadline, hides=plan.hides)
    await wait_for_worker(log, start, lambda now: now.trim_mark >= start, "the deletion")
    await wait_for_units(log)

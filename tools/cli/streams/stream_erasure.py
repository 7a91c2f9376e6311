"""`corfu stream erase`: remove the records of some keys from a stream or a table."""

from __future__ import annotations

import os
from contextlib import suppress

import click

from corfu.admin.erasures import ErasureClient
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.errors import ConflictError, MissingCodecError
from corfu.keys import Role
from corfu.messages import ERASURES_MAX, GuardedKind
from corfu.text.display import counted
from corfu.tools.cli.common.common_options import CommonOptions, change_options
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.lifecycle.deletion_progress import (
    command_waiter,
    warn_of_backup,
    warn_of_skipped_archivers,
    wiped_option,
)
from corfu.tools.cli.reports.stream_policy import read_state, warn_of_few_copies
from corfu.transactional.tables import delete_for_erasure
from corfu.types import Offset


@click.command(
    epilog="""\
\b
Examples:
  corfu stream erase orders customer-17            asks first on a terminal
  corfu stream erase orders customer-17 --purge    wait until no server's files have it
  corfu stream erase users ann bob --yes           delete two rows of a table, with their history

Other keys, and records that are appended later, stay. The records' dead letters are erased too, and
mirrors and restores repeat the erasure. Without --purge, the values leave the servers' folders
within an hour. A backup's older files keep them until `corfu backup --keep` or you delete those.

The command waits for as long as the work takes. After --timeout seconds without progress, it names
the obstacle and exits with status 4. The archivers finish and purge a stored erasure, also after
Ctrl-C.
"""
)
@click.argument("name", shell_complete=complete_stream)
@click.argument("keys", metavar="KEY...", nargs=-1, required=True)
@click.option("--purge", is_flag=True, help="Wait until no server's folder holds the values.")
@wiped_option
@change_options
def erase(
    name: str, keys: tuple[str, ...], purge: bool, wiped: tuple[str, ...], opts: CommonOptions
) -> None:
    """Permanently remove all records of some keys from a stream or a table."""

    async def plan(log: LogClient) -> tuple[int, bool]:
        return await _count_present(log, checked_name(name), encoded), await warn_of_backup(log)

    async def apply(log: LogClient) -> tuple[Offset, list[str]]:
        stream = await log.deleter.prepare_erasure(name, log.internals.deadline(None))
        ends = await _ends(log, name, encoded)
        with command_waiter(log) as waiter:
            client = ErasureClient(log.archive, waiter)
            await client.erase(stream, ends)
            if purge:
                for warning in await client.wiped_warnings(wiped):
                    warn(warning)
                await client.purge(wiped)
        return max(ends.values()), await warn_of_skipped_archivers(log, wiped) if purge else []

    encoded = list(dict.fromkeys(map(os.fsencode, keys)))
    if len(encoded) > ERASURES_MAX:
        raise click.UsageError(f"{len(encoded)} keys are too many: pass at most {ERASURES_MAX}")
    if wiped and not purge:
        raise click.UsageError("--wiped needs --purge")
    if not opts.dry_run:
        require_role(Role.ADMIN, "erasing a key")
    found, has_backup = opts.run(plan)
    what = f"{counted(len(encoded), 'key')} in {name} ({found} with readable records)"
    if opts.must_confirm:
        confirm_or_fail(f"This permanently erases {what}.\nErase them?", "nothing was erased")
    until, skipped = (None, []) if opts.dry_run else opts.run(apply)
    purged = purge and not opts.dry_run
    counts = {"keys": len(encoded), "keys_found": found}
    verb = "would erase" if opts.dry_run else "erased and purged" if purge else "erased"
    report: dict[str, object] = {
        "dry_run": opts.dry_run,
        "stream": name,
        **counts,
        "until": until,
        "purged": purged,
    }
    text = f"{verb} {what}"
    if skipped:
        report["skipped_archivers"] = skipped
        text += f", except on {counted(len(skipped), 'removed archiver')}"
    if has_backup:
        report["kept_in_backup"] = True
        text += "; the backup's older files keep the bytes"
    opts.report(report, text)


async def _count_present(log: LogClient, name: str, keys: list[bytes]) -> int:
    """Return how many keys have a readable record, which reveals a mistyped key."""
    await read_state(log, name)
    await warn_of_few_copies(log)
    found = 0
    for key in keys:
        # The archivers may be able to decode what this client cannot.
        with suppress(MissingCodecError, ConflictError):
            found += await log.stream(name).last(key=key, on_lost="skip") is not None
    return found


async def _ends(log: LogClient, name: str, keys: list[bytes]) -> dict[bytes, Offset]:
    """Return the offset below which each key is erased. The rows of a table are deleted first."""
    guarded = log.directory.guarded.get(name)
    if guarded is not None and guarded.kind is GuardedKind.TABLE:
        return {key: await delete_for_erasure(log.internals, name, key, None) for key in keys}
    return dict.fromkeys(keys, await log.tail())

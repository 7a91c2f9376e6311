"""`corfu key`: create, list, require and revoke keys."""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from corfu.client.directory.client import checked_name
from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.rights import RightsChange
from corfu.errors import AccessError, UnavailableError
from corfu.keys import CLUSTER_KEYS_MAX, ClusterKey, Role, parse_key, role_of, show_key_name
from corfu.messages import KeysAre, KeysChanged
from corfu.runtime.key_files import find_cluster_keys, write_key_file
from corfu.runtime.private_files import make_private
from corfu.text.commands import command_text
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    change_options,
    common_options,
    dry_run_option,
)
from corfu.tools.cli.common.connections import connect_admin_with_key
from corfu.tools.cli.common.failure import CommandError, Status, text_of
from corfu.tools.cli.common.options import (
    STATUS_TIMEOUT_S,
    output_option,
    replicas_option,
    timeout_option,
    warn,
)
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import numbered_steps, plain_table, table_console
from corfu.tools.cli.local.formatting import ADMIN_KEY_FILE, CLUSTER_KEY_FILE, write_first_keys
from corfu.tools.cli.reports.key_status import (
    ago_text,
    has_keys,
    key_lines,
    key_state,
    keys_json,
    listed_json,
)
from corfu.types import ClusterId

from .key_requests import REPEAT_ADVICE, apply_as_admin, ask_as_admin, plan_text
from .key_rights import KeyDirectory, allow, gateway, quota, rule_option, rules_of_options, show

KeyChange = Callable[[KeyAdmin, float, bool], Awaitable[KeysChanged]]
"""A key change request. It is called with the admin, the deadline and the dry-run flag."""


@click.group(
    epilog="""\
\b
Examples:
  corfu key init                                  cluster.key for every server, admin.key for you
  export CORFU_KEY=$PWD/admin.key                 after restarting the servers with cluster.key
  corfu key create writer shop --file shop.key    one file for each program
  corfu key require                               reject programs without a key from now on
  corfu key revoke shop                           if that key file was lost
  corfu key create tenant ads --own 'ads.*'       a team that may use only these topics

corfu status shows the next step. On a server, cluster.key works in place of admin.key.
"""
)
def key() -> None:
    """Control who may read, append and administer, and encrypt all traffic."""


for _command in (allow, quota, show, gateway):
    key.add_command(_command)


# Cluster keys. These two commands only write files.


@key.command(
    epilog="""\
\b
Examples:
  corfu key init                  for the running cluster of CORFU_CLUSTER
  corfu key init ~/keys/clicks    the same, into that folder
  corfu key init --new            for a cluster that is not formatted yet

A cluster key is valid for one cluster only. This command changes neither the cluster nor any
existing file.
"""
)
@click.argument(
    "folder", type=click.Path(file_okay=False, path_type=Path), default=".", metavar="[DIR]"
)
@replicas_option(required=False)
@click.option(
    "--new", is_flag=True, help="Write keys for a new cluster (the default without --cluster)."
)
@dry_run_option
@timeout_option
@output_option
def init(
    folder: Path, cluster: str | None, new: bool, dry_run: bool, timeout: float, output: str
) -> None:
    """Write cluster.key for the servers and admin.key for yourself."""
    file, admin = folder / CLUSTER_KEY_FILE, folder / ADMIN_KEY_FILE
    for each in (file, admin):
        _require_absent(each)
    id_ = None if new or not cluster else run(_id_of_keyless(cluster, timeout))
    made = None
    if not dry_run:
        folder.mkdir(0o700, parents=True, exist_ok=True)
        made = write_first_keys(folder, id_)
    create = "corfu key create writer NAME --file NAME.key, for each program"
    if id_ is None:
        target = "a new cluster (a running one would refuse them: name it with --cluster)"
        steps = [f"give --key {file} to bootstrap, format and start", _export(admin), create]
    else:
        target = f"cluster {id_.hex()}"
        steps = [*_distribution_steps(file), _export(admin), create, "corfu key require"]
    done = f"{'would write' if dry_run else 'wrote'} {file} and {admin} for {target}"
    _report_files(done, steps, made, file, admin, output)


async def _id_of_keyless(cluster: str, timeout_s: float) -> ClusterId:
    """Return the id of a running cluster. Raises CommandError if it already has keys."""
    advice = "use the cluster.key of its servers; corfu key rotate adds another to that file"
    refusal = CommandError(f"this cluster has keys already: {advice}", Status.NO)
    async with connect_admin_with_key(None, parse_addresses(cluster)) as client:
        try:
            health = await client.health(cluster, min(timeout_s, STATUS_TIMEOUT_S))
        except AccessError as error:
            raise refusal from error
        found = await client.keys(health)
    if found is not None and has_keys(found):
        raise refusal
    return health.best.layout.cluster


@key.command(
    epilog="""\
\b
Examples:
  corfu key rotate                           adds a line to ./cluster.key
  corfu key rotate /etc/corfu/cluster.key    on one server; copy the file to the others

Run this once, not on each server. It writes a new admin key next to the file and prints the next
steps. All keys keep working until you revoke the old cluster key.
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), default=CLUSTER_KEY_FILE)
@dry_run_option
@output_option
def rotate(file: Path, dry_run: bool, output: str) -> None:
    """Add a new cluster key to cluster.key, to replace the old one."""
    known = find_cluster_keys(file, warn)
    if len(known) == CLUSTER_KEYS_MAX:
        raise CommandError(
            f"{file} is full: remove the revoked cluster keys, its first lines", Status.NO
        )
    made = None if dry_run else ClusterKey.new(known[0].cluster, os.urandom)
    admin = file.with_name(f"admin-{'ID' if made is None else made.id.hex()}.key")
    if made is not None:
        write_key_file(admin, made.first_admin())
        try:
            write_key_file(file, made, append=True)
        except OSError:
            admin.unlink()
            raise
    steps = [
        *_distribution_steps(file),
        _export(admin),
        "corfu key create, with the same name, for each key that corfu key ls marks as old",
        f"corfu key revoke {known[-1].id.hex()}",
    ]
    done = (
        f"added {made} to {file}, and wrote" if made else f"would add a line to {file}, and write"
    )
    _report_files(f"{done} {admin}", steps, made, file, admin, output)


def _distribution_steps(file: Path) -> list[str]:
    return [
        f"copy {file} to each server: as /etc/corfu/cluster.key for systemd, else give it --key",
        "restart the servers one by one; corfu status shows which remain",
    ]


def _export(file: Path) -> str:
    return f"export CORFU_KEY={shlex.quote(str(file.absolute()))}"


def _require_absent(file: Path) -> None:
    if os.path.lexists(file):
        raise CommandError(f"{file} already exists: nothing was written", Status.LOCAL)


def _report_files(
    done: str, steps: list[str], made: ClusterKey | None, file: Path, admin: Path, output: str
) -> None:
    report = {
        "dry_run": made is None,
        "cluster_id": None if made is None else made.cluster.hex(),
        "cluster_key": None if made is None else made.id.hex(),
        "cluster_key_file": str(file),
        "admin_key_file": str(admin),
        "next": steps,
    }
    click.echo(
        json.dumps(report) if output == "json" else f"{done}\nnext:\n{numbered_steps(steps)}"
    )


# Admin requests to the leader.


@key.command(
    epilog="""\
\b
Examples:
  corfu key create writer shop --file shop.key    then export CORFU_KEY=shop.key
  corfu key create reader reports                 on a terminal: writes reports.key
  corfu key create tenant ads --own 'ads.*'       may use the topics and groups with this prefix

\b
Roles:
  tenant    only logs in at gateways, and does only what corfu key allow permits
  reader    reads, joins consumer groups and sees the status
  writer    also appends, fills holes and creates streams
  admin     also trims, changes the cluster and manages keys

A key is issued only once. --file makes a file that only its owner can read, and never overwrites
one. Do not redirect the output instead: if the command is run twice, the shell empties the file.
"""
)
@click.argument("role", type=click.Choice(["tenant", "reader", "writer", "admin"]))
@click.argument("name")
@click.option(
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the key to this new file.  [default: standard output; NAME.key on a terminal]",
)
@rule_option("own")
@dry_run_option
@common_options
def create(
    role: str, name: str, file: Path | None, own: tuple[str, ...], opts: CommonOptions
) -> None:
    """Create an access key for one program, person or tenant."""
    if own and role != "tenant":
        raise click.UsageError(f"--own is for tenants: the role {role} applies to the whole log")
    owned = RightsChange(name, rules_of_options({"own": own}))
    checked_name(name, "key")
    if file is None and sys.stdout.isatty():
        file = Path(f"{name}.key")
    if file is not None:
        _require_absent(file)
        if not os.access(file.parent, os.W_OK):
            raise CommandError(f"cannot write into {file.parent}: no key was made", Status.LOCAL)

    def change(admin: KeyAdmin, deadline: float) -> Awaitable[KeysChanged]:
        return admin.create(Role[role.upper()], name, deadline, dry_run=opts.dry_run)

    if opts.dry_run:
        plan = ask_as_admin(opts, change)
        plan = replace(plan, steps=(*plan.steps, *owned.steps()))
        opts.report(_as_json(plan, opts), plan_text(plan.steps, plan.warnings))
        return
    again = f"{command_text('corfu key revoke', name)}, and create it again"
    done = apply_as_admin(opts, change, f"if corfu key ls shows the key: {again}")
    made, done = parse_key(done.key), replace(done, steps=(*done.steps, *owned.steps()))
    report = {**_as_json(done, opts), "name": name, "role": role, "id": show_key_name(made.name)}
    try:
        if file is None:
            _print_secret(json.dumps({**report, "key": done.key}) if opts.as_json else done.key)
        else:
            write_key_file(file, made)
    except OSError as error:
        why = f"the key was made, but not saved ({text_of(error)}): {again}"
        raise CommandError(why, Status.LOCAL) from error
    if file is not None:
        text = f"wrote the {role} key {name} to {file}"
        opts.report({**report, "file": str(file)}, text)
    for warning in done.warnings:
        warn(warning)
    if own:
        _allow_new_tenant(opts, owned)


def _allow_new_tenant(opts: CommonOptions, owned: RightsChange) -> None:
    """Store the rules of `--own`. The key is saved first, because it is issued only once."""
    allow = command_text("corfu key allow", owned.label, options="--own PATTERN")
    advice = f"the key is valid, but may lack its rules: run {allow}"
    try:
        apply_as_admin(
            opts, lambda admin, deadline: admin.tenants.change_in_parts(owned, deadline), advice
        )
    except (CommandError, UnavailableError) as error:
        # `apply_as_admin` has given the advice for an unknown outcome.
        if not isinstance(error, CommandError) or error.status is not Status.UNKNOWN:
            warn(advice)
        raise


def _print_secret(text: str) -> None:
    """Print a secret. If stdout is a file, restrict its permissions first: the shell does not."""
    if not make_private(sys.stdout.fileno()):
        warn("other users have access to the key's file: move it to a file of your own")
    click.echo(text)


@key.command(
    epilog="""\
\b
Examples:
  corfu key ls
  corfu key ls -o json

An "old" key stops working when the old cluster key is revoked: create it again, with the same name.
A server forgets the last use of each key when it restarts. Logins at gateways do not count as use.
"""
)
@common_options
def ls(opts: CommonOptions) -> None:
    """List the keys with their roles, and when and where each was last used."""
    stored = ask_as_admin(opts, KeyDirectory.read)
    found = stored.keys
    marks = [role_of(e.name) is Role.WRITER and stored.of(e.label).is_gateway for e in found.keys]
    if opts.as_json:
        pairs = zip(listed_json(found), marks, strict=True)
        listed = [{**each, "gateway": is_marked} for each, is_marked in pairs]
        click.echo(json.dumps({**keys_json(found), "keys": listed}))
    else:
        _print_keys(found, marks)


def _print_keys(found: KeysAre, marks: Sequence[bool]) -> None:
    table = plain_table("name", "role", "state", "last used", "from", "created by", "id")
    for each, is_marked in zip(found.keys, marks, strict=True):
        use = each.last_use
        heard = ("", "") if use is None else (ago_text(use.ago_s), use.address.host)
        role, state = str(role_of(each.name)) + ", gateway" * is_marked, key_state(each, found)
        table.add_row(each.label, role, state, *heard, each.maker, show_key_name(each.name))
    table_console().print(table, emoji=False)
    for line in key_lines(found):
        click.echo(f"keys: {line}")


@key.command(
    epilog="""\
\b
Examples:
  corfu key require --dry-run    show who would be locked out
  corfu key require              on a terminal, confirm first if anyone would be
  corfu key require --undo       accept programs without a key again

Until keys are required they protect nothing, and servers talk to each other unencrypted.
Archivers need cluster.key too. The leader does not check that: restart them with it first.
"""
)
@click.option("--undo", is_flag=True, help="Accept programs without a key again.")
@change_options
def require(undo: bool, opts: CommonOptions) -> None:
    """Make all servers reject programs that have no key."""
    _plan_and_apply(
        lambda admin, deadline, dry: admin.require(deadline, undo=undo, dry_run=dry),
        opts,
        "the cluster is open to all" if undo else "keys are required",
    )


@key.command(
    epilog="""\
\b
Examples:
  corfu key revoke shop              revoke only this key
  corfu key revoke shop --undo
  corfu key revoke 1a2b3c4d          an old cluster key, and all keys issued under it

No key can revoke itself: use another admin's, or cluster.key. Before you revoke an old cluster key,
restart the archivers with the new one.
"""
)
@click.argument("name")
@click.option("--undo", is_flag=True, help="Accept the key again.")
@change_options
def revoke(name: str, undo: bool, opts: CommonOptions) -> None:
    """Make all servers reject a key."""
    _plan_and_apply(
        lambda admin, deadline, dry: admin.revoke(name, deadline, undo=undo, dry_run=dry),
        opts,
        f"{name} is {'accepted' if undo else 'revoked'}",
    )


def _plan_and_apply(change: KeyChange, opts: CommonOptions, outcome: str) -> None:
    """Print the plan, ask for confirmation if it has warnings, and apply the change."""
    plan = done = ask_as_admin(opts, lambda admin, deadline: change(admin, deadline, True))
    must_confirm = bool(plan.steps and plan.warnings) and opts.must_confirm
    if must_confirm or not opts.as_json:
        click.echo(plan_text(plan.steps, plan.warnings), err=opts.as_json)
    if must_confirm:
        confirm_or_fail("Continue?", "nothing was changed")
    if not opts.dry_run:
        done = apply_as_admin(
            opts, lambda admin, deadline: change(admin, deadline, False), REPEAT_ADVICE
        )
    if opts.as_json:
        click.echo(json.dumps(_as_json(done, opts)))
    elif not opts.dry_run:
        click.echo(f"done: {outcome}")
        if done.pending:
            click.echo(
                f"note: not yet confirmed by {', '.join(done.pending)}: the leader keeps trying"
            )


def _as_json(done: KeysChanged, opts: CommonOptions) -> dict[str, object]:
    return {
        "dry_run": opts.dry_run,
        "steps": done.steps,
        "warnings": done.warnings,
        "pending": done.pending,
    }

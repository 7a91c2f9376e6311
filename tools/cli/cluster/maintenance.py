"""`corfu maintenance`: take storage units out of their chains for a limited time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import click

from corfu.admin.maintenance_client import (
    end_maintenance,
    get_maintenance,
    start_maintenance,
)
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.maintenance import DURATION_S_MAX
from corfu.cluster.placement import location_of
from corfu.health.summary import is_retired
from corfu.messages import MaintenanceIs, UnitMaintenance
from corfu.text.display import duration_text, size_text
from corfu.tools.cli.common.arguments import TIME, wait_option
from corfu.tools.cli.common.common_options import CommonOptions, common_options, dry_run_option
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.runner import run
from corfu.types import Address, UnitId

from .goals import current_status, run_at_leader

_STATUS_HELP = """\
Exit status: 0 done, 1 refused, 2 invalid usage, 3 timed out and nothing was changed, 4 timed out
and the cluster may continue with the change. The command can be repeated."""

_INTERRUPTED = (
    "the change may have been accepted: see `corfu maintenance ls`, or repeat the command"
)

_POLL_S = 0.5


@click.group(
    epilog="""\
\b
Examples:
  corfu maintenance start 3 --for 1h      then stop unit 3
  corfu maintenance ls
  corfu maintenance end 3                 after you have started it again

A unit in maintenance keeps its entries, and copies only the newer ones when it returns. A unit that
is stopped with SIGTERM enters maintenance by itself, for 10 minutes by default.
"""
)
def maintenance() -> None:
    """Stop units or machines for a while, without copying their disks."""


def _unit_options(command: Callable[..., None]) -> Callable[..., None]:
    units = click.argument("units", nargs=-1, type=click.IntRange(0, 2**32), metavar="[UNIT]...")
    text = "Select all units of a machine, by its host name, IP address or --machine name."
    return units(click.option("--machine", metavar="NAME", help=text)(command))


@maintenance.command(
    epilog=f"""\
\b
Examples:
  corfu maintenance start 3
  corfu maintenance start --machine node2 --for 2h
  corfu maintenance start 3 6 --dry-run

{_STATUS_HELP}
"""
)
@_unit_options
@click.option(
    "--for",
    "duration_s",
    type=TIME,
    default="30m",
    show_default=True,
    help="Replace the units if they are not back after this time, at most 7d.",
)
@dry_run_option
@common_options
def start(
    units: tuple[UnitId, ...], machine: str | None, duration_s: int, opts: CommonOptions
) -> None:
    """Take units out of their chains, and wait until they may be stopped.

    A spare, if there is one, takes their new entries. Repeat the command to set a new expiry.
    """
    if not 0 < duration_s <= DURATION_S_MAX:
        raise click.BadParameter("expected a time from 1s to 7d", param_hint="--for")
    ids = _selected(units, machine, opts, opts.status_timeout_s)
    wanted = current_status(opts).wanted_replicas
    try:
        reply = run_at_leader(
            opts,
            lambda cluster: start_maintenance(
                cluster, ids, duration_s, opts.timeout, dry_run=opts.dry_run
            ),
        )
    except KeyboardInterrupt:
        click.echo(_INTERRUPTED, err=True)
        raise
    outcome = "could enter maintenance" if opts.dry_run else "may be stopped"
    lines = [f"{_names(ids)} {outcome} for {duration_text(duration_s)}"]
    lines += _chain_lines(reply, wanted)
    opts.report(_as_json(reply) | {"selected": ids}, "\n".join(lines))


@maintenance.command(
    epilog=f"""\
\b
Examples:
  corfu maintenance end 3
  corfu maintenance end --machine node2
  corfu maintenance end 3 --force         unit 3 will not return: rebuild it on a spare now

{_STATUS_HELP}
"""
)
@_unit_options
@wait_option("10m", "Wait at most this long for the units to answer and catch up.")
@click.option("--force", is_flag=True, help="Replace the units that do not answer.")
@common_options
def end(
    units: tuple[UnitId, ...], machine: str | None, wait_s: int, force: bool, opts: CommonOptions
) -> None:
    """Return units to their chains, and wait until they have copied what they missed."""
    ids = _selected(units, machine, opts, opts.status_timeout_s if force else wait_s)
    before = run_at_leader(opts, lambda cluster: get_maintenance(cluster, opts.timeout))
    try:
        with progress_line() as show:
            reply = run_at_leader(
                opts,
                lambda cluster: end_maintenance(
                    cluster, ids, wait_s, force=force, on_progress=show
                ),
            )
    except KeyboardInterrupt:
        click.echo(_INTERRUPTED, err=True)
        raise
    copied = reply.copied_bytes - before.copied_bytes
    amount = f", after copying {size_text(copied)}" if copied > 0 else ""
    lines = [f"the maintenance of {_names(ids)} has ended{amount}"]
    lines += _chain_lines(reply, current_status(opts).wanted_replicas)
    opts.report(_as_json(reply) | {"selected": ids}, "\n".join(lines))


@maintenance.command(
    "ls",
    epilog="""\
\b
Examples:
  corfu maintenance ls
  corfu maintenance ls -o json
""",
)
@common_options
def ls(opts: CommonOptions) -> None:
    """List the units in maintenance, and when it expires."""
    reply = run_at_leader(opts, lambda cluster: get_maintenance(cluster, opts.timeout))
    text = "\n".join(map(_unit_line, reply.units)) or "no unit is in maintenance"
    opts.report(_as_json(reply), text)


def _selected(
    units: tuple[UnitId, ...], machine: str | None, opts: CommonOptions, wait_s: float
) -> list[UnitId]:
    if bool(units) == (machine is not None):
        raise click.UsageError("name either units or --machine")
    return sorted({*units} if machine is None else run(_units_on(machine, opts, wait_s)))


async def _units_on(machine: str, opts: CommonOptions, wait_s: float) -> set[UnitId]:
    """Return a machine's units. Only running units report a --machine name, so wait for them."""
    hosts = await _addresses_of(machine)
    async with connect_admin(parse_addresses(opts.cluster)) as client:
        driver = client.driver
        deadline = driver.now() + wait_s
        while True:
            best = (await client.health(opts.cluster, opts.status_timeout_s)).best
            at = {each.unit: each.address for each in best.units if not is_retired(best, each)}
            counts = await client.counts(list(at.values()))
            numeric: dict[UnitId, Address] = {u: driver.resolve(a) or a for u, a in at.items()}
            names = {u: location_of(numeric[u], counts.get(at[u], ())).machine for u in at}
            by_address = {u for u in at if hosts & {at[u].host, numeric[u].host}}
            found = by_address | {u for u in at if names[u] == machine}
            silent = [] if by_address else sorted(u for u in at if at[u] not in counts)
            if not silent or driver.now() >= deadline:
                break
            await driver.sleep(_POLL_S)
    if silent:
        raise CommandError(
            f"unit {silent[0]} does not answer, so it is not known whether it is on {machine}: "
            "name the units instead",
            Status.UNAVAILABLE,
        )
    if not found:
        known = ", ".join(sorted({*names.values()}))
        raise CommandError(f"no unit is on {machine}: the machines are {known}", Status.NO)
    return found


async def _addresses_of(machine: str) -> set[str]:
    """Return a machine's name and its IP addresses."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(machine, None)
    except (OSError, UnicodeError):
        # A --machine name need not be a host name.
        return {machine}
    return {machine, *(str(each[4][0]) for each in found)}


def _names(ids: Sequence[UnitId]) -> str:
    return f"unit{'s' if len(ids) > 1 else ''} {', '.join(map(str, ids))}"


def _chain_lines(reply: MaintenanceIs, wanted: int) -> list[str]:
    short = "; no spare is left, so they have {} copies instead of {}"
    return [
        f"new entries of chain {number} go to {_names(chain)}"
        + (short.format(len(chain), wanted) if len(chain) < wanted else "")
        for number, chain in enumerate(reply.open_chains)
    ]


def _unit_line(each: UnitMaintenance) -> str:
    if each.may_stop:
        state = "running, and may be stopped" if each.responds else "stopped"
    else:
        state = f"must keep running ({each.refusal or 'it is handing over'})"
    cause = "started by an operator" if each.requested else "started by a clean stop"
    expiry = f"expires in {duration_text(each.left_ms / 1000)}" if each.left_ms else "expired"
    return f"unit {each.unit}: {state}; {cause}; {expiry}"


def _as_json(reply: MaintenanceIs) -> dict[str, object]:
    units = [
        {
            "id": each.unit,
            "requested": each.requested,
            "expires_in_s": each.left_ms / 1000,
            "may_stop": each.may_stop,
            "up": each.responds,
            "refusal": each.refusal or None,
        }
        for each in reply.units
    ]
    return {"units": units, "open_chains": reply.open_chains, "copied_bytes": reply.copied_bytes}

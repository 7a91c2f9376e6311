"""`corfu layout`: show the layout of an epoch, and the history of layouts."""

from __future__ import annotations

import json

import click
from msgspec.structs import replace

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import lost_ranges
from corfu.cluster.layout import Layout
from corfu.health.status import ClusterStatus
from corfu.messages import StatusIs
from corfu.text.display import timestamp_text
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import run_admin
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.tables import (
    chain_text,
    counted,
    offset_range_text,
    offsets_text,
    plain_table,
    short,
    table_console,
)
from corfu.tools.cli.reports.layout_history import (
    EpochDetails,
    epoch_details,
    history_json,
    layout_json,
    with_changes,
)
from corfu.types import Epoch


@click.group(
    epilog="""\
\b
Examples:
  corfu layout show
  corfu layout history -n 5
"""
)
def layout() -> None:
    """Inspect the layout, which maps offsets to units."""


@layout.command(
    "show",
    epilog="""\
\b
Examples:
  corfu layout show
  corfu layout show --epoch 3      an earlier layout, if the sequencer still has it
  corfu layout show -o json

A chain lists its units from head to tail. Within a segment, an offset belongs to chain number
(offset modulo the number of chains). LOST means that the chain and its data were abandoned.
With an archive, the units lack the evicted offsets, and archived ones outlive their chain.
""",
)
@click.option(
    "--epoch",
    type=click.IntRange(1),
    metavar="N",
    help="Show the layout of epoch N.  [default: the active one]",
)
@common_options
def show(epoch: int | None, opts: CommonOptions) -> None:
    """Show the segments and chains of the active layout, or of an earlier one."""

    async def fetch(
        client: AdminClient, health: ClusterStatus
    ) -> tuple[StatusIs, tuple[Layout, ...]]:
        past = () if epoch is None else await client.past(health, opts.status_timeout_s)
        return replace(health.best, lost=await lost_ranges(client, health)), past

    best, past = run_admin(opts, fetch)
    shown = best.layout if epoch is None else _find(past, best.layout, Epoch(epoch))
    status = best if shown is best.layout else None
    if opts.as_json:
        click.echo(json.dumps(layout_json(shown) | ({} if status is None else status_json(status))))
    else:
        _print(shown, status)


@layout.command(
    "history",
    epilog="""\
\b
Examples:
  corfu layout history
  corfu layout history -n 5
  corfu layout history -o json

Layouts are listed oldest first. The sequencer keeps the last 64, or fewer in large clusters. A
layout's activation time is known while a replica that saw it is still in the cluster (in JSON: Unix
seconds, or null). Its reason is known while the replica that created it is still in the cluster.
""",
)
@click.option(
    "-n", "count", type=click.IntRange(1), metavar="N", help="List only the newest N layouts."
)
@common_options
def history(count: int | None, opts: CommonOptions) -> None:
    """List past layouts, with what each one changed and why."""

    async def fetch(
        client: AdminClient, health: ClusterStatus
    ) -> tuple[ClusterStatus, tuple[Layout, ...], EpochDetails]:
        past = await client.past(health, opts.status_timeout_s)
        return health, past, await epoch_details(client, health)

    health, past, known = run_admin(opts, fetch)
    if opts.as_json:
        entries = history_json(past, known)
        click.echo(json.dumps(entries if count is None else entries[-count:]))
        return
    rows = with_changes(past)
    rows = rows if count is None else rows[-count:]
    table = plain_table("epoch", "active since", "T", "leader", "why", "changes")
    for each, what in rows:
        at, why = known.of(each.epoch)
        table.add_row(
            str(each.epoch), "" if at is None else timestamp_text(at), f"{each.first_offset:,}",
            _leader(each), why or "", "; ".join(what),
        )  # fmt: skip
    console = table_console()
    console.print(table)
    if health.best.pending_epoch is not None:
        console.print(f"epoch {health.best.pending_epoch} is being activated", style="red")


def _find(past: tuple[Layout, ...], active: Layout, epoch: Epoch) -> Layout:
    for each in (active, *past):
        if each.epoch == epoch:
            return each
    kept = ", ".join(str(each.epoch) for each in past) or "none"
    raise CommandError(f"no layout of epoch {epoch} is kept (epochs: {kept})", Status.NO)


def status_json(status: StatusIs) -> dict[str, object]:
    """Return the additional JSON values that only the active layout has."""
    return {
        "wanted": {"chains": status.wanted_chains, "replicas": status.wanted_replicas},
        "pending_epoch": status.pending_epoch,
        "trim_mark": status.trim_mark,
        "closed_until": status.closed_until,
        "lost": [list(lost) for lost in status.lost],
    }


def _leader(shown: Layout) -> str:
    ballot = shown.leader.ballot
    return f"replica {shown.leader.replica}, ballot {ballot.round}.{ballot.replica}"


def _print(shown: Layout, status: StatusIs | None) -> None:
    console = table_console()
    console.print(
        f"epoch {shown.epoch}, from offset {shown.first_offset:,} on, leader: {_leader(shown)}, "
        f"sync {shown.sync}, at least {counted(shown.min_replicas, 'unit')} per chain",
        soft_wrap=True,
    )
    if status is not None:
        console.print(
            f"wanted: {counted(status.wanted_chains, 'chain')} of "
            f"{counted(status.wanted_replicas, 'unit')}; trimmed below "
            f"{status.trim_mark:,}, closed below {status.closed_until:,}",
            soft_wrap=True,
        )
    segments = plain_table("offsets", "chains, head to tail unit")
    for segment in shown.segments:
        why = (
            "skipped by a restore or promotion" if segment.is_skipped else "nothing can be appended"
        )
        chains = "  ".join(map(chain_text, segment.chains)) or f"none: {why}"
        segments.add_row(offsets_text(segment.start, segment.end), chains)
    console.print(segments)
    units = plain_table("unit", "incarnation", "address")
    for each in shown.units:
        units.add_row(str(each.id), short(each.incarnation), str(each.address))
    console.print(units)
    if status is None:
        return
    if status.pending_epoch is not None:
        console.print(f"epoch {status.pending_epoch} is being activated", style="red")
    for lost in status.lost:
        console.print(f"lost: {offset_range_text(lost.start, lost.end)}", style="red")

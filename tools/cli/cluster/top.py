"""`corfu top`: a live view of a cluster in the terminal, refreshed every second."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import termios
import tty
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import click
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.layout import Layout
from rich.live import Live
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from corfu.errors import CorfuError
from corfu.health.load import overloads
from corfu.health.problems import ProblemCode
from corfu.health.status import ClusterStatus
from corfu.messages import StatusIs
from corfu.text.display import duration_text
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.common.options import TIMEOUT_S, cluster_option, output_option
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import (
    counted,
    gigabytes,
    name_cell,
    new_console,
    plain_table,
    table_console,
)
from corfu.tools.cli.reports.polling import KAFKA_TIMEOUT_S, ClusterPoller
from corfu.tools.cli.reports.slow_clients import slow_client_text
from corfu.tools.cli.reports.snapshot_json import State, entries_rate, snapshot_json
from corfu.tools.cli.reports.status_archive import archive_summary, backup_text
from corfu.tools.cli.reports.unit_status import rebuilds_of, state_of

from .chain import chain_table, rebuild_text

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot

_SCROLL_LINES = 5
_KAFKA_ROWS = 20

_SECTION_KEYS = {"c": "chains", "u": "units", "s": "servers", "g": "kafka", "p": "problems"}
_KEYS = "c chains  u units  s servers  p full problems  j k scroll  space pause  q quit"
_KEYS_WITH_KAFKA = (
    "c chains  u units  s servers  g Kafka  p problems  j k scroll  spc pause  q quit"
)


@dataclass(slots=True)
class View:
    """Display settings that the user changes with key presses."""

    sections: set[str] = field(default_factory=lambda: {"chains", "kafka"})
    paused: bool = False
    quit: bool = False
    scroll: int = 0
    """Number of lines scrolled off the top."""

    def press(self, key: str) -> None:
        """Apply a key press. Unknown keys are ignored."""
        match key:
            case "q" | "\x1b":
                self.quit = True
            case " ":
                self.paused = not self.paused
            case _ if key in _SECTION_KEYS:
                self.sections ^= {_SECTION_KEYS[key]}
            case "j":
                self.scroll += _SCROLL_LINES
            case "k":
                self.scroll = max(0, self.scroll - _SCROLL_LINES)
            case _:
                pass


@dataclass(frozen=True, slots=True)
class Viewport:
    """The lines of `content` that fit on the screen. Scrolling stops at the last line."""

    content: RenderableType
    view: View

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        lines = console.render_lines(self.content, options.update(height=None))
        height = options.height or len(lines)
        self.view.scroll = min(self.view.scroll, max(0, len(lines) - height))
        for line in lines[self.view.scroll :][:height]:
            yield from line
            yield Segment.line()


def screen(
    snapshots: Sequence[ClusterStatus],
    view: View,
    kafka: GatewaySnapshot | None = None,
    error: str = "",
) -> RenderableType:
    """Render the newest snapshot, with rates since the previous one, and a later poll's error."""
    after, state = snapshots[-1], snapshot_json(snapshots)
    before = snapshots[-2] if len(snapshots) > 1 else after
    leader = "no leader" if after.leader is None else f"replica {after.leader.replica} leads"
    health = ("degraded", "bold red") if after.problems else ("healthy", "bold green")
    if after.outages:
        health = "outage", "bold red"
    if error:
        health = "out of date", "bold red"
    rebuilds = rebuilds_of(before.best, after.best, max(after.at - before.at, 1e-3))
    lines: list[RenderableType] = [
        *([Text(error, "bold red")] if error else []),
        Text.assemble((f"epoch {state['epoch']}, {leader}: ", "bold"), health),
        Text(_appends(before, after)),
        Text(
            f"network: {state['bytes_s'] / 1e6:,.1f} MB/s, {state['datagrams_s']:,.0f} "
            f"datagrams/s, {state['again_s']:,.0f} retransmits/s, {state['dropped_s']:,.0f} drops/s"
        ),
        *([] if after.archive is None else [Text(f"archive: {archive_summary(after.archive)}")]),
        *([] if after.backup is None else [Text(backup_text(after.backup))]),
        *([] if kafka is None else [_kafka_summary(kafka)]),
        *_problems(after, in_full="problems" in view.sections),
        *(Text(rebuild_text(*each)) for each in rebuilds),
        *(Text(f"in progress: {e['text']}: {e['progress']}", "yellow") for e in state["goals"]),
    ]
    tables = {
        "chains": [chain_table(after.best)],
        "units": [_units(after.best)],
        "servers": _server_tables(state["servers"]),
        "kafka": [] if kafka is None else [each for each in _kafka_tables(kafka) if each.rows],
    }
    shown = (table for name, each in tables.items() if name in view.sections for table in each)
    return Group(*lines, *(each for table in shown for each in (Text(""), table)))


def _appends(before: ClusterStatus, after: ClusterStatus) -> str:
    tail = after.tail
    if tail is None:
        return "appends: unavailable"
    entries = entries_rate(before, after)
    p50 = "" if after.write_p50_s is None else f"p50 {after.write_p50_s * 1000:,.1f}, "
    return (
        f"appends: {'unknown' if entries is None else f'{entries:,.0f}'} entries/s, "
        f"{p50}p99 {tail.write_p99_us / 1000:,.1f} ms; tail {tail.tail:,}, "
        f"{max(0, tail.tail - tail.closed_until):,} open"
    )


def _problems(snapshot: ClusterStatus, *, in_full: bool) -> Iterator[Text]:
    """Yield each problem, by default cut to one line so that the tables stay visible."""
    # Rebuild progress has its own lines below.
    rebuilding = ProblemCode.UNIT_REBUILDING
    messages = [(str(each), "red") for each in snapshot.problems if each.code is not rebuilding]
    messages += [(each, "red") for each in snapshot.holes]
    if late := [each.problem.subject for each in overloads(snapshot).values()]:
        messages.append((f"overloaded: {', '.join(late)} (press s for details)", "yellow"))
    slowest = snapshot.slow_clients[: None if in_full else 3]
    messages += [(slow_client_text(each), "yellow") for each in slowest]
    for text, style in messages:
        yield Text(text, style, no_wrap=not in_full, overflow="fold" if in_full else "ellipsis")


def _units(best: StatusIs) -> Table:
    table = plain_table("unit", "address", "state", "last seen>", "holds up to>", "free disk>")
    for each in sorted(best.units, key=lambda each: each.unit):
        heard = "never" if each.heard_ms is None else f"{duration_text(each.heard_ms / 1000)} ago"
        table.add_row(
            *(str(each.unit), str(each.address), state_of(best, each), heard),
            *(f"{each.local_tail:,}", gigabytes(each.free_bytes)),
        )
    return table


def _server_tables(servers: list[State]) -> list[Table]:
    rates = plain_table(
        "server",
        "median>",
        "p99>",
        "MB/s out>",
        "retransmits/s>",
        "drops/s>",
        "commits/s>",
        "commit>",
    )
    load = plain_table("server", "event-loop delay>", "queued reads>", "read wait>", "load")
    for each in servers:
        rates.add_row(
            each["name"],
            _cell("{:.1f} ms", each["median_ms"]) if each["answers"] else "no answer",
            _cell("{:.1f} ms", each["p99_ms"]),
            _cell("{:,.1f}", each["bytes_s"] and each["bytes_s"] / 1e6),
            *(_cell("{:,.0f}", each[name]) for name in ("again_s", "dropped_s", "commits_s")),
            _cell("{:.1f} ms", each["commit_ms"]),
        )
        load.add_row(
            each["name"],
            _cell("{:,.0f} ms", each["loop_delay_ms"]),
            _cell("{:,}", each["reads_queued"]),
            _cell("{:,.0f} ms", each["read_wait_ms"]),
            "overloaded" if each["overloaded"] else "",
        )
    return [rates, load]


def _cell(template: str, value: float | None) -> str:
    return "" if value is None else template.format(value)


def _kafka_summary(kafka: GatewaySnapshot) -> Text:
    if kafka.problem:
        return Text(f"Kafka: {kafka.problem}", "yellow")
    up = sum(each.up for each in kafka.gateways)
    text = f"Kafka: {counted(up, 'gateway')}, {counted(len(kafka.topics), 'topic')}, "
    text += counted(len(kafka.groups), "group")
    if kafka.leaderless:
        return Text(f"{text}; no leader for {counted(kafka.leaderless, 'partition')}", "red")
    return Text(text)


def _kafka_tables(kafka: GatewaySnapshot) -> tuple[Table, ...]:
    gateways = plain_table("gateway", "address", "state", "partitions>", "groups>")
    for each in kafka.gateways:
        state = "up" if each.up else "down"
        named = ", ".join(f"{title} {address}" for title, address in each.listeners.items())
        address = named if len(each.listeners) > 1 else each.address
        gateways.add_row(
            str(each.id), name_cell(address), state, f"{each.partitions:,}", f"{each.groups:,}"
        )
    heading = "topic" if len(kafka.topics) <= _KAFKA_ROWS else "busiest topics"
    topics = plain_table(heading, "partitions>", "offsets>", "records/s>")
    for topic in kafka.busiest(_KAFKA_ROWS):
        records_rate = "" if topic.records_s is None else f"{topic.records_s:,.0f}"
        topics.add_row(topic.name, f"{len(topic.ends):,}", f"{sum(topic.ends):,}", records_rate)
    heading = "group" if len(kafka.groups) <= _KAFKA_ROWS else "groups with most lag"
    groups = plain_table(heading, "state", "members>", "lag>", "worst partition")
    for group in kafka.furthest_behind(_KAFKA_ROWS):
        lag = sum(group.lag.values())
        worst = "{} {}".format(*max(group.lag, key=group.lag.__getitem__)) if lag else ""
        members, behind = f"{len(group.members):,}", f"{lag:,}" if group.lag else ""
        groups.add_row(name_cell(group.name[:249]), group.state, members, behind, worst)
    return gateways, topics, groups


@click.command(
    epilog="""\
\b
Examples:
  corfu top
  corfu top --every 5
  corfu top -n 1           one refresh, for a script or a bug report
  corfu top -o json        one line per refresh

Keys: c chains, u units, s servers, g Kafka gateways, topics and groups, p full problem texts, j and
k scroll, space pauses and resumes, q quits.

The p50 and p99 of appends are write latencies reported by clients. In the server table, "median"
and "p99" are response times to this command, and "commit" is the recent mean time of a disk commit.
"Event-loop delay" is the longest of the last 5 to 10 seconds.
"Open" counts offsets not yet confirmed as fully replicated. The leader checks them once a second,
and blocked ones are listed.
"""
)
@click.option(
    "--every",
    type=click.FloatRange(0.2),
    default=1.0,
    show_default=True,
    metavar="S",
    help="Refresh every S seconds.",
)
@click.option("-n", "count", type=click.IntRange(1), metavar="N", help="Exit after N refreshes.")
@dictionary_option
@cluster_option
@output_option
def top(
    every: float, count: int | None, dictionaries: tuple[bytes, ...], cluster: str, output: str
) -> None:
    """Show rates, latencies, chains and rebuilds live. Press q to quit."""
    run(_watch(ClusterPoller(cluster, dictionaries), every, count, as_json=output == "json"))


async def _poll(poller: ClusterPoller, timeout_s: float) -> GatewaySnapshot | None:
    await poller.poll()
    return await poller.kafka(timeout_s)


async def _watch(
    poller: ClusterPoller, every_s: float, count: int | None, *, as_json: bool
) -> None:
    console = table_console()
    async with poller:
        if console.is_terminal and sys.stdin.isatty() and not as_json:
            await _draw(poller, every_s, count)
            return
        # A script may read only one refresh, so wait for the gateway state to load first.
        await _poll(poller, TIMEOUT_S)
        for _ in range(count or sys.maxsize):
            await asyncio.sleep(every_s)
            kafka = await _poll(poller, KAFKA_TIMEOUT_S)
            if as_json:
                state = {**snapshot_json(poller.snapshots), "kafka": kafka and kafka.as_json()}
                click.echo(json.dumps(state))
            else:
                view = View({"chains", "servers", "kafka", "problems"})
                console.print(screen(poller.snapshots, view, kafka))


def _full_screen(layout: Layout) -> Live:
    """Return a full-screen display that is redrawn only on an explicit refresh."""
    return Live(layout, console=new_console(highlight=False), screen=True, auto_refresh=False)


async def _draw(poller: ClusterPoller, every_s: float, count: int | None) -> None:
    """Redraw the screen after each poll and each key press, until the user quits."""
    kafka = await _poll(poller, KAFKA_TIMEOUT_S)
    view, pressed, last_error = View(), asyncio.Event(), ""
    layout = Layout()
    layout.split_column(Layout(name="all"), Layout(name="keys", size=1))
    loop = asyncio.get_running_loop()
    due = loop.time() + every_s
    with _keys(view, pressed), _full_screen(layout) as live:
        while not view.quit and count != 0:
            layout["all"].update(Viewport(screen(poller.snapshots, view, kafka, last_error), view))
            paused = "  (paused)" if view.paused else ""
            keys = _KEYS if kafka is None else _KEYS_WITH_KAFKA
            layout["keys"].update(Text(keys + paused, "dim", no_wrap=True))
            live.refresh()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(due):
                    await pressed.wait()
            pressed.clear()
            if loop.time() < due:
                # A key press. Keep `due`, so that polling continues while a key is held down.
                continue
            if not view.paused:
                count = None if count is None else count - 1
                try:
                    kafka = await _poll(poller, KAFKA_TIMEOUT_S)
                    last_error = ""
                except (CommandError, CorfuError) as error:
                    # The cluster may come back, so keep the last snapshot on the screen.
                    last_error = str(error)
            due = loop.time() + every_s


def keys_of(typed: str) -> str:
    """Translate terminal input to keys. Arrows scroll, and are not mistaken for Esc."""
    if typed.startswith("\x1b") and len(typed) > 1:
        return {"\x1b[A": "k", "\x1b[B": "j"}.get(typed, "")
    return typed


@contextlib.contextmanager
def _keys(view: View, pressed: asyncio.Event) -> Iterator[None]:
    """Pass single key presses from the terminal to `view` while the context is active."""
    loop, descriptor = asyncio.get_running_loop(), sys.stdin.fileno()

    def read() -> None:
        for key in keys_of(os.read(descriptor, 64).decode(errors="replace")):
            view.press(key)
        pressed.set()

    before = termios.tcgetattr(descriptor)
    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)

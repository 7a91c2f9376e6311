"""The commands of `corfu bench` that put load on a cluster: append, read, follow, mixed, tokens."""

from __future__ import annotations

import asyncio
import os
import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from corfu.client.directory import checked_name
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.local_cluster import LocalCluster

from .bench_command import (
    clients_option,
    finish,
    inflight_option,
    parse_client_settings,
    rate_option,
    set_option,
    size_option,
    span_options,
    target_options,
    wanted_of,
)
from .benchmark import Clients, Say, measure, plan_of, prepare
from .figures import BenchResult
from .jobs import STAMPED_BYTES_MIN, TAG_BYTES, Assignment, JobKind
from .target import Target

stream_option = click.option("--stream", metavar="NAME", help="The records are of this stream.")
keys_option = click.option(
    "--keys",
    type=click.IntRange(1, 10_000_000),
    metavar="N",
    help="With --stream: each record has one of N keys of 8 bytes.",
)


def stream_of(given: dict[str, Any]) -> tuple[str, int]:
    """Return `--stream` and `--keys`, and drop unset ones so that the result omits them."""
    for name in ("stream", "keys"):
        if given[name] is None:
            del given[name]
    if "stream" in given:
        return checked_name(given["stream"]), given.get("keys", 0)
    if "keys" in given:
        raise click.UsageError("only the records of a stream have keys: add --stream")
    return "", 0


# `corfu bench append`: how many records a second, and how long each takes.

APPEND_INFLIGHT = 4096

APPEND_EPILOG = f"""\
\b
Examples:
  corfu bench append                              1 KiB records, one producer, as fast as it goes
  corfu bench append --serial --sync os           how long one append takes
  corfu bench append --size 100 --clients 4       four producers, each a process of its own
  corfu bench append --rate 5000                  how long each takes at 5,000 a second
  corfu bench append --stream s --keys 10000      with keys, on a stream
  corfu bench append --chains 4 --plot append.svg
  corfu bench append --cluster 10.0.0.1:9700,10.0.0.2:9700 -o json

Each client is one Python process with one connection. It keeps --inflight records under way, each
handed in by a call of its own (`log.submit`; `log.append` with --await, --serial or --rate), of
random bytes that were made before the clock started. What ends
within the span counts; CPU is that of all processes of a role in the span, for one record.

{STATUS_HELP}"""


@click.command(epilog=APPEND_EPILOG)
@size_option()
@clients_option("Producers, each a process.")
@inflight_option("Appends that each client keeps under way.", APPEND_INFLIGHT)
@rate_option
@click.option("--serial", is_flag=True, help="One append at a time: as --inflight 1.")
@click.option(
    "--batch",
    type=click.IntRange(1, 100_000),
    default=1,
    show_default=True,
    metavar="N",
    help="Records in each call: above 1 by `append_many`.",
)
@click.option(
    "--await",
    "awaited",
    is_flag=True,
    help="A task awaiting `append` for each record under way, where else `submit` is called.",
)
@stream_option
@keys_option
@set_option
@span_options
@target_options
def append(
    serial: bool,
    batch: int,
    awaited: bool,
    output: str,
    plot: Path | None,
    **given: Any,
) -> None:
    """Measure append throughput and latency."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    stream, keys = stream_of(given)
    if serial:
        given["inflight"] = 1
    submit = batch == 1 and given["inflight"] > 1 and not given["rate"] and not awaited
    plan = plan_of("append", {**given, "batch": batch, "submit": submit})

    async def work(found: Target, say: Say) -> BenchResult:
        assignment = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            batch=batch,
            submit=submit,
            stream=stream,
            keys=keys,
            rate=given["rate"],
            settings=chosen,
        )
        clients = [("client", assignment)] * given["clients"]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)


# `corfu bench read`: how fast the log is read, from memory or from disk.

MEGABYTES = 64
"""Default amount of data. It fits in the memory of the units of two chains."""

COLD_MEGABYTES = 256
FILL_CALL_BYTES = 48 << 10
FILL_INFLIGHT = 32

READ_EPILOG = f"""\
\b
Examples:
  corfu bench read                                  scan 64 MB again and again, from memory
  corfu bench read --cold --megabytes 1000          once, from disk
  corfu bench read --random --inflight 64           single entries anywhere
  corfu bench read --cluster 127.0.0.1:9700 --seconds 30     what is in that log

A cluster of its own is filled first; one named by --cluster is read as it is, unless --megabytes
says how much to append to it before. The latency of a scan is the wait for its next batch, that of
--random one call of `log.read`. CPU is for one record of those read.

--cold stops its own cluster once it is filled, has the system forget its files, and starts it
again; each client then reads the log once.

{STATUS_HELP}"""


@click.command(epilog=READ_EPILOG)
@size_option()
@clients_option("Readers, each a process.")
@click.option("--random", is_flag=True, help="Read single entries anywhere, not the whole log.")
@inflight_option("Reads that each client keeps under way, with --random.", 1)
@click.option(
    "--megabytes",
    type=click.IntRange(1, 1_000_000),
    metavar="N",
    help=f"Records to append before, in all.  [default: {MEGABYTES}, --cold: {COLD_MEGABYTES}, "
    "--cluster: none]",
)
@click.option("--cold", is_flag=True, help="Read from disk, not from memory.")
@stream_option
@keys_option
@set_option
@span_options
@target_options
def read(
    random: bool,
    megabytes: int | None,
    cold: bool,
    output: str,
    plot: Path | None,
    **given: Any,
) -> None:
    """Measure read throughput and latency."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    stream, keys = stream_of(given)
    if stream and random:
        raise click.UsageError("--random reads whole entries, of any stream: leave out --stream")
    if cold and wanted.cluster is not None:
        raise CommandError("--cold stops and starts the cluster: not with --cluster", Status.USAGE)
    if megabytes is None and wanted.cluster is None:
        megabytes = COLD_MEGABYTES if cold else MEGABYTES
    if cold and not random:
        # Skip the warm-up, since each entry is read from disk only once.
        given["warmup"] = 0.0
    settings = {**given, "random": random, "cold": cold, "megabytes": megabytes}
    plan = plan_of("read", settings)

    async def work(found: Target, say: Say) -> BenchResult:
        if megabytes is not None:
            fill = replace(filling(found, given["size"], megabytes), stream=stream, keys=keys)
            await prepare(found, [("producer", fill)], say)
        if cold:
            assert found.local is not None
            say("starting the cluster again, cold")
            await restart_cold(found.local)
        assignment = Assignment(
            kind=JobKind.READ if random else JobKind.SCAN,
            cluster=found.cluster,
            inflight=given["inflight"],
            once=cold,
            stream=stream,
            settings=chosen,
        )
        return await measure(plan, found, [("client", assignment)] * given["clients"], say)

    finish(wanted, work, output, plot)


def filling(found: Target, size: int, megabytes: int) -> Assignment:
    """Return the spec of a producer that appends `megabytes` of records and exits."""
    return Assignment(
        kind=JobKind.APPEND,
        cluster=found.cluster,
        size=size,
        batch=max(1, FILL_CALL_BYTES // (size + 4)),
        inflight=FILL_INFLIGHT,
        limit=max(1, megabytes * 1_000_000 // size),
    )


async def restart_cold(local: LocalCluster) -> None:
    """Stop a cluster, evict its files from the page cache, and start it again."""
    await local.stop()
    for path in sorted(local.folder.rglob("*")):
        if path.is_file():
            await asyncio.to_thread(forget, path)
    await local.start()
    await local.serving()


def forget(path: Path) -> None:
    """Sync a file and evict it from the page cache."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


# `corfu bench follow`: from an append in one process to its delivery in another.

FOLLOW_INFLIGHT = 64

FOLLOW_EPILOG = f"""\
\b
Examples:
  corfu bench follow                        one append after the other, one follower
  corfu bench follow --rate 2000            2,000 appends a second, however long each takes
  corfu bench follow --clients 4 --sync os  four followers

Each record carries the moment in which `append` was called; a follower, in a process of its own on
the same machine, takes the time again when it gets the record. `append` in the table is what the
producer waited for its acknowledgement; the ratio compares the two medians.

{STATUS_HELP}"""


@click.command(epilog=FOLLOW_EPILOG)
@size_option(least=STAMPED_BYTES_MIN)
@clients_option("Followers, each a process.")
@rate_option
@inflight_option(
    "With --rate: appends under way at most; what waits for that is late.", FOLLOW_INFLIGHT
)
@set_option
@span_options
@target_options
def follow(output: str, plot: Path | None, **given: Any) -> None:
    """Measure the delay from an append to its delivery to a follower."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    if not given["rate"]:
        given["inflight"] = 1
    plan = plan_of("follow", given)

    async def work(found: Target, say: Say) -> BenchResult:
        tag = secrets.token_hex(TAG_BYTES)
        appending = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            rate=given["rate"],
            settings=chosen,
            tag=tag,
        )
        following = Assignment(kind=JobKind.FOLLOW, cluster=found.cluster, tag=tag, settings=chosen)
        followers = [("follower", following)] * given["clients"]
        outcome = await measure(plan, found, [("producer", appending), *followers], say)
        return with_delay_ratio(outcome)

    finish(wanted, work, output, plot)


def with_delay_ratio(outcome: BenchResult) -> BenchResult:
    """Return the result with the ratio of median delivery delay to median append latency."""
    rows = {row.what: row.latency for row in outcome.figures}
    append, delivered = rows["append"], rows["follow"]
    if not (append.count and delivered.count):
        return outcome
    ratio = delivered.percentile(50) / append.percentile(50)
    return replace(outcome, ratios={"follow p50 / append p50": ratio})


# `corfu bench quiet`: the follower of a quiet stream beside a busy one.

BUSY_CALLS_PER_S = 1000
QUIET_RECORDS_PER_S = 9.7
"""Not a divisor of `BUSY_CALLS_PER_S`, so that the two producers do not synchronise."""

QUIET_EPILOG = f"""\
\b
Examples:
  corfu bench quiet                       beside 50,000 records a second of 100 bytes
  corfu bench quiet --size 1024 --sync os
  corfu bench quiet --busy 0              with nothing beside it

One producer appends to a busy stream, in about {BUSY_CALLS_PER_S:,} calls a second; another one
about ten records a second to a quiet stream. Their delay is measured as by `corfu bench follow`,
in two spans: first with a follower of the quiet stream, then with one of the whole log
(`follow all`). The table of CPU is of the first span.

{STATUS_HELP}"""


@click.command(epilog=QUIET_EPILOG)
@size_option(100, least=STAMPED_BYTES_MIN)
@click.option(
    "--busy",
    type=click.IntRange(0, 1_000_000),
    default=50_000,
    show_default=True,
    metavar="N",
    help="Records a second of the busy stream.",
)
@set_option
@span_options
@target_options
def quiet(output: str, plot: Path | None, **given: Any) -> None:
    """Measure a follower of a quiet stream while another stream is busy."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    plan = plan_of("quiet", given)
    batch = max(1, given["busy"] // BUSY_CALLS_PER_S)

    async def work(found: Target, say: Say) -> BenchResult:
        appending = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=FOLLOW_INFLIGHT,
            settings=chosen,
        )
        tag, rate = secrets.token_hex(TAG_BYTES), given["busy"] / batch
        busy = replace(appending, row="busy", stream="bench.busy", batch=batch, rate=rate)
        seldom = replace(appending, stream="bench.quiet", rate=QUIET_RECORDS_PER_S, tag=tag)
        producers = [("producer", each) for each in (busy, seldom) if each.rate]
        following = replace(seldom, kind=JobKind.FOLLOW)
        outcome = await measure(plan, found, [*producers, ("follower", following)], say)
        if outcome.interrupted:
            return outcome
        following = replace(following, row="follow all", stream="")
        return beside(
            outcome, await measure(plan, found, [*producers, ("follower", following)], say)
        )

    finish(wanted, work, output, plot)


def beside(outcome: BenchResult, usual: BenchResult) -> BenchResult:
    """Combine the results of the stream follower and the whole-log follower, with ratios."""
    ratios = dict(with_delay_ratio(outcome).ratios or {})
    own, whole = outcome.figures[-1], usual.figures[-1]
    if own.latency.count and whole.latency.count:
        ratio = own.latency.percentile(50) / whole.latency.percentile(50)
        ratios["follow p50 / follow all p50"] = ratio
    for row, uses in ((own, outcome.uses), (whole, usual.uses)):
        if row.seconds:
            cpu_s = sum(use.cpu_s for use in uses if use.role == "follower")
            ratios[f"{row.what}, % of a processor"] = 100 * cpu_s / row.seconds
    figures = (*outcome.figures, replace(whole, errors=usual.errors))
    return replace(outcome, figures=figures, ratios=ratios, interrupted=usual.interrupted)


# `corfu bench mixed`: producers, followers and readers side by side.

MIXED_INFLIGHT = 256
PREPARED_MEGABYTES = 4
"""Data appended before the run, so that readers have entries to read from the start."""

MIXED_EPILOG = f"""\
\b
Examples:
  corfu bench mixed                              one producer, one follower, one reader
  corfu bench mixed --clients 2 --followers 3 --readers 4 --inflight 32

A producer keeps --inflight appends under way, a follower gets every record, a reader reads one
entry after the other at random offsets. Each is a process. `append` is timed up to its
acknowledgement, `follow` from the append's call to the delivery, `read` for each entry. CPU is for
one record appended.

{STATUS_HELP}"""


@click.command(epilog=MIXED_EPILOG)
@size_option(least=STAMPED_BYTES_MIN)
@clients_option("Producers, each a process.")
@inflight_option("Appends that each producer keeps under way.", MIXED_INFLIGHT)
@click.option(
    "--followers",
    type=click.IntRange(0, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="Processes that follow the log.",
)
@click.option(
    "--readers",
    type=click.IntRange(0, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="Processes that read single entries.",
)
@set_option
@span_options
@target_options
def mixed(followers: int, readers: int, output: str, plot: Path | None, **given: Any) -> None:
    """Measure concurrent appends, followers and random reads."""
    wanted = wanted_of(given)
    chosen = given["set"] = parse_client_settings(given.pop("chosen"))
    settings = {**given, "followers": followers, "readers": readers}
    plan = plan_of("mixed", settings)

    async def work(found: Target, say: Say) -> BenchResult:
        first = filling(found, given["size"], PREPARED_MEGABYTES)
        await prepare(found, [("producer", first)], say)
        tag = secrets.token_hex(TAG_BYTES)
        producer = Assignment(
            kind=JobKind.APPEND,
            cluster=found.cluster,
            size=given["size"],
            inflight=given["inflight"],
            tag=tag,
            settings=chosen,
        )
        follower = replace(producer, kind=JobKind.FOLLOW)
        reader = replace(producer, kind=JobKind.READ, inflight=1)
        clients: Clients = [
            *[("producer", producer)] * given["clients"],
            *[("follower", follower)] * followers,
            *[("reader", reader)] * readers,
        ]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)


# `corfu bench tokens`: how many grants a second one leader makes.

TOKENS_EPILOG = f"""\
\b
Examples:
  corfu bench tokens                                64 clients, one request each at a time
  corfu bench tokens --clients 200 --processes 4
  corfu bench tokens --clients 8 --inflight 32      fewer clients, each with many requests

Each client has a socket of its own and asks for one token with each request, in the words of an
appending client; no entry follows. --processes spreads the clients. The offsets are holes, which a
cluster of its own leaves open. One that runs already closes them meanwhile, as it does when clients
die, and the units' work is measured with the leader's: on a cluster in service, do not.

{STATUS_HELP}"""

HOLES_STAY = "hole_sweep_s=86400"
"""Sequencer setting that disables hole filling.

Filling an unwritten offset costs the units several times what a grant costs the leader.
"""


@click.command(epilog=TOKENS_EPILOG)
@clients_option("Clients, each with a socket of its own.", 64)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=2,
    show_default=True,
    metavar="N",
    help="Processes over which they are spread.",
)
@inflight_option("Requests that each client keeps under way.", 1)
@span_options
@target_options
def tokens(processes: int, output: str, plot: Path | None, **given: Any) -> None:
    """Measure how many tokens per second the leader grants."""
    wanted = replace(wanted_of(given), settings=(HOLES_STAY,))
    settings = {**given, "processes": processes}
    plan = plan_of("tokens", settings)

    async def work(found: Target, say: Say) -> BenchResult:
        clients = [
            (
                "client",
                Assignment(
                    kind=JobKind.TOKENS,
                    cluster=found.cluster,
                    inflight=given["inflight"],
                    sessions=sessions,
                ),
            )
            for sessions in spread(given["clients"], processes)
        ]
        return await measure(plan, found, clients, say)

    finish(wanted, work, output, plot)


def spread(count: int, processes: int) -> list[int]:
    """Divide `count` clients evenly among at most `processes` processes, at least one each."""
    processes = min(processes, count)
    return [count // processes + (number < count % processes) for number in range(processes)]

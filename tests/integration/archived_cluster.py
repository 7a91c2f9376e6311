"""Runs a cluster with archivers as real processes, which a test kills and restarts itself."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import corfu
from corfu.messages import ArchiveIs
from corfu.tools.cli.local.local_cluster import LocalCluster, Shape, open_cluster
from corfu.tools.cli.local.processes import Process
from tests.integration.ports import cluster_base_port
from tests.integration.running import (
    DEADLINE_S,
    JOURNAL_MB,
    remove_journals,
    require_no_traceback,
    run,
    until,
)
from tests.integration.timeouts import replica_settings

WAIT_S_MAX = 150.0


@contextlib.asynccontextmanager
async def archived_cluster(
    folder: Path,
    *,
    sequencers: int = 1,
    replicas: int = 1,
    archivers: int = 1,
    copies: int = 0,
    gateways: int = 0,
    store: str = "",
    failover: bool = False,
    upgraded: bool = True,
    options: tuple[str, ...] = ("--cut-every", "1s", "--file-bytes", "8M"),
    prepare: Callable[[LocalCluster], None] = lambda _: None,
) -> AsyncIterator[LocalCluster]:
    """Run one chain with `--hot 0` and small archive files. `prepare` runs before the start."""
    shape = Shape(
        base_port=cluster_base_port(sequencers + replicas),
        sequencers=sequencers,
        chains=1,
        replicas=replicas,
        journal_mb=JOURNAL_MB,
    )
    settings = (*replica_settings(sequencers, failover=failover), "sample_s=0.5")
    if not upgraded:
        settings += ("enable_all_features=false",)
    cluster = open_cluster(folder, lambda _: shape, settings)
    try:
        cluster.add_gateways(gateways)
        cluster.add_archivers(archivers, options)
        prepare(cluster)
        await cluster.start()
        where = ("--store", store) if store else ()
        await run(
            cluster.cluster,
            "archive",
            "on",
            "--hot",
            "0",
            f"--copies={copies or archivers}",
            *where,
        )
        yield cluster
    finally:
        await cluster.stop()
        cluster.close()
        remove_journals(folder)
    require_no_traceback(folder)


async def report_of(log: corfu.Log, met: Callable[[ArchiveIs], object] = bool) -> ArchiveIs:
    """Wait until the leader's report on the archive satisfies a condition, and return it."""
    return await until(lambda: log.archive.report(log.endpoint.now() + DEADLINE_S), met, WAIT_S_MAX)


async def evict_all(log: corfu.Log) -> None:
    """Wait until the present entries are only in the archive, and the policies are applied."""
    asked = await log.archive.request_run(log.endpoint.now() + DEADLINE_S, purges=True)
    await report_of(log, lambda report: report.status.finished_run >= asked.number)


async def worker_process(cluster: LocalCluster, log: corfu.Log) -> Process:
    """Return the process of the archiver that writes the files."""
    address = (await report_of(log, lambda report: report.archivers)).archivers[0].address
    return next(each for each in cluster.processes if each.program.address == address)

"""Runs Apache Pulsar standalone: a broker and a bookie in one JVM, with one copy and no fsync."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

from .base import PeerError
from .processes import HOST, PeerProcess, find_program, free_ports, wait_until

_OPENED = (
    *(f"java.base/java.{each}" for each in ("io", "lang", "nio", "util.zip")),
    *("java.base/sun.net", "java.base/sun.nio.ch", "java.management/sun.management"),
    *("java.base/jdk.internal.misc", "java.base/jdk.internal.platform"),
    "jdk.management/com.sun.management.internal",
)

_SETTINGS = """\
clusterName=standalone
brokerServicePort={port}
webServicePort={http_port}
bindAddress={host}
advertisedAddress={host}
listeningInterface=lo
allowLoopback=true
managedLedgerDefaultEnsembleSize=1
managedLedgerDefaultWriteQuorum=1
managedLedgerDefaultAckQuorum=1
journalSyncData=false
loadBalancerEnabled=false
brokerDeleteInactiveTopicsEnabled=false
diskUsageThreshold=0.999
diskUsageWarnThreshold=0.99
"""


def pulsar_command(libs: Path) -> list[str]:
    """Return the command that starts Pulsar from a folder of jars. Raises PeerError."""
    if not any(libs.glob("*pulsar-broker-*.jar")):
        raise PeerError(f"{libs} has no jar of pulsar-broker: give Pulsar's folder `lib`")
    if (java := find_program("java")) is None:
        raise PeerError("Pulsar needs Java 17 or later, and there is no java in PATH")
    return [
        *(java, "-Xmx1g", "-XX:MaxDirectMemorySize=1g", "-Djava.net.preferIPv4Stack=true"),
        *(f"--add-opens={each}=ALL-UNNAMED" for each in _OPENED),
        *("-cp", f"{libs}/*", "org.apache.pulsar.PulsarStandaloneStarter"),
        *("--config", "standalone.conf", "--no-functions-worker", "--no-stream-storage"),
    ]


async def start_pulsar(command: list[str], folder: Path, stack: AsyncExitStack) -> tuple[str, int]:
    """Start Pulsar in a new folder, until `stack` closes. Return its service URL and process id."""
    port, http_port = free_ports(2)
    _write_settings(folder, port, http_port)
    process = PeerProcess("Pulsar", command, folder, stack)
    await wait_until(lambda: _has_namespace(http_port), [process], "Pulsar is not ready")
    return f"pulsar://{HOST}:{port}", process.pid


def _write_settings(folder: Path, port: int, http_port: int) -> None:
    folder.mkdir()
    settings = _SETTINGS.format(host=HOST, port=port, http_port=http_port)
    (folder / "standalone.conf").write_text(settings)


async def _has_namespace(http_port: int) -> bool:
    await asyncio.sleep(0.5)
    with suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(10):
            reader, writer = await asyncio.open_connection(HOST, http_port)
            with closing(writer):
                writer.write(b"GET /admin/v2/namespaces/public HTTP/1.0\r\n\r\n")
                return b"public/default" in await reader.read()
    return False

"""Entry point of a process that runs workload clients, as an application would.

    python -m corfu.tools.lab.workload.clients HISTORY CLUSTER NAME,... SEED [SETTINGS]

The process runs until SIGTERM, finishes the operations in progress, and only then exits with status
0. It writes one line to HISTORY for each completed operation. SETTINGS is the output of
`Settings.encode`.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TextIO

import msgspec

import corfu
from corfu.client.settings import ClientSettings
from corfu.formats.compression import CodecName
from corfu.tools.lab.history.files import encode_operation
from corfu.tools.lab.history.operations import Operation

from .bank import BankOptions, BankWorkload
from .members import MemberOptions, MemberWorkload
from .options import WorkloadOptions
from .recorder import Recorder
from .workload import BURST_ENTRY_BYTES, Workload

OPTIONS = WorkloadOptions(
    append_gap_s=0.05,
    burst_gap_s=0.4,
    read_gap_s=0.1,
    append_timeout_s=10.0,
    trimmed_share=0.25,
    catch_up_s=20.0,
)
"""Default workload. Four such clients append about 250 times per second.

That leaves two CPUs mostly idle, so that the measured delays come from the faults.
"""


GROUP = "first"
"""Consumer group that member processes join."""

_MEMBER = MemberOptions(handle_s=0.002, slow_share=0.001)

_DISTANT_SETTINGS = ClientSettings(spread_path_s=0.0)

_ROW_CACHE_BYTES = 8000
"""A client of the bank can cache only some of the accounts, so that rows are evicted."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings of the clients in one process.

    The clients named in `ordered` keep the order of their calls across streams. Those in `far`
    append as if the hosts were distant, using relayed appends or fan-out writes for small entries.
    """

    options: WorkloadOptions
    ordered: tuple[str, ...] = ()
    far: tuple[str, ...] = ()
    compression: CodecName | None = None
    dictionaries: tuple[str, ...] = ()
    """Paths of the compression dictionaries."""

    are_members: bool = False
    """Whether the clients are members of `GROUP`, which only consume records."""

    bank: BankOptions | None = None
    """If set, the clients only run the bank's transactions."""

    def encode(self) -> str:
        """Return the settings as a command-line argument."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, text: str) -> Settings:
        """Parse the output of `encode`."""
        return msgspec.json.decode(text, type=cls)


def _workload(
    cluster: str, name: str, seed: int, recorder: Recorder, settings: Settings
) -> Workload | MemberWorkload | BankWorkload:
    if settings.are_members:
        return MemberWorkload(name, GROUP, partial(corfu.connect, cluster), recorder, _MEMBER, seed)
    ordered = name in settings.ordered
    client = _DISTANT_SETTINGS if name in settings.far else ClientSettings()
    entry_bytes = BURST_ENTRY_BYTES if settings.bank is None else client.entry_bytes_target
    connect = partial(
        corfu.connect,
        cluster,
        ordered=ordered,
        compression=settings.compression,
        dictionary=settings.dictionaries,
        settings=msgspec.structs.replace(
            client, row_cache_bytes=_ROW_CACHE_BYTES, entry_bytes_target=entry_bytes
        ),
    )
    if settings.bank is not None:
        return BankWorkload(name, connect, recorder, settings.bank, seed)
    return Workload(name, connect, recorder, settings.options, seed, ordered=ordered)


async def work(
    cluster: str, names: list[str], seed: int, history: TextIO, settings: Settings
) -> None:
    """Run the named clients until SIGTERM."""

    def save(operation: Operation) -> None:
        history.write(encode_operation(operation) + "\n")

    # All processes of a machine share this clock. It is read afresh for every timestamp.
    recorder = Recorder(time.monotonic, save)
    workloads = [_workload(cluster, name, seed, recorder, settings) for name in names]

    def end() -> None:
        for workload in workloads:
            workload.end()

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, end)
    # The parent waits for this line, because an earlier SIGTERM would kill the process.
    print(f"ready: {', '.join(names)}", flush=True)  # noqa: T201
    await asyncio.gather(*(workload.run() for workload in workloads))


def main() -> None:
    """Run the clients of one process."""
    path, cluster, listed, seed, *rest = sys.argv[1:]
    names = listed.split(",")
    settings = Settings.decode(rest[0]) if rest else Settings(OPTIONS)
    # Line buffering lets the parent see each append as soon as it has completed.
    with Path(path).open("x", buffering=1) as history:
        asyncio.run(work(cluster, names, int(seed), history, settings))


if __name__ == "__main__":
    main()

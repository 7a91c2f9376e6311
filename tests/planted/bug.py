"""Definition of a planted bug, and the base simulator options for finding one."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.options import Options
from corfu.types import SyncMode

from .planting import Edit
from .replica_sim import ReplicaSimOptions

NEVER_S = 1e6
"""Mean time between faults that effectively disables them."""

LOSSY = NetworkSettings(loss=0.1, duplicate=0.05, delay_s_max=2e-3)

_BASE = Options(
    replicas=3,
    chains=1,
    units_per_chain=2,
    spares=0,
    clients=2,
    appenders=2,
    # The bugs are planted in Python code, so the Rust fast path must not bypass it.
    native_share=0.0,
    seconds=2.0,
    settle_s=60.0,
    change_gap_s=0.5,
    boot_grace_s=3.0,
    append_gap_s=0.02,
    read_gap_s=0.03,
    append_timeout_s=2.0,
    record_bytes_max=100,
    parallel_persist=False,
    large_share=0.0,
    large_bytes_max=10_000,
    ordered_share=0.3,
    trim_clients=0.0,
    trim_share=0.2,
    fault_gap_s=0.25,
    kinds=("kill",),
    goals=(),
    goal_gap_s=1.5,
    goal_load_s=1.0,
    network=NetworkSettings(),
    latency=DiskLatency(),
    sync=SyncMode.ALWAYS,
    unit_journal_bytes=256 << 10,
    unit_cache_bytes=64 << 20,
    scrub_rest_s=3600.0,
    replica_journal_bytes=64 << 10,
    entry_bytes_target=400,
    datagram_bytes_max=1200,
    window_offsets_min=32,
    snapshot_slots=64,
)


def sim_options(**changes: Any) -> Options:
    """Return the options of a short simulation, with `changes`. None depends on the seed."""
    return replace(_BASE, **changes)


@dataclass(frozen=True, slots=True, kw_only=True)
class Bug:
    """A deliberate violation of a protocol rule, which the simulator should detect.

    Attributes:
        name: Identifier used on the command line and in `found.json`.
        broken: One sentence that describes the faulty behaviour.
        edits: Source replacements that introduce the bug into the production code.
        options: Simulation that exposes the bug: a whole cluster, or replicas only.
    """

    name: str
    broken: str
    edits: tuple[Edit, ...]
    options: Options | ReplicaSimOptions

    @property
    def finder(self) -> str:
        """The kind of simulation that searches for this bug: "replicas" or "cluster"."""
        return "replicas" if isinstance(self.options, ReplicaSimOptions) else "cluster"

"""The top-level commands of `corfu`, listed here so that `corfu --help` imports none of them."""

from __future__ import annotations

from typing import NamedTuple


class ListedCommand(NamedTuple):
    """A command in the list of `corfu --help`.

    Attributes:
        location: The command, as `module:attribute`.
        summary: The first sentence of its docstring. A test compares the two.
    """

    location: str
    summary: str


SECTIONS: dict[str, dict[str, ListedCommand]] = {
    "Records": {
        "append": ListedCommand(
            "corfu.tools.cli.data.append_command:append",
            "Append each line of FILE, or of standard input, as a record.",
        ),
        "read": ListedCommand(
            "corfu.tools.cli.data.records:read", "Print records in log order, one per line."
        ),
        "tail": ListedCommand(
            "corfu.tools.cli.data.records:tail",
            "Print the tail of the log, which is the offset that the next entry will get.",
        ),
        "trim": ListedCommand(
            "corfu.tools.cli.lifecycle.trim:trim",
            "Permanently delete the records below OFFSET, except those that are held.",
        ),
        "fill": ListedCommand(
            "corfu.tools.cli.data.records:fill",
            "Permanently mark an unwritten OFFSET as junk, which readers skip.",
        ),
        "stream": ListedCommand(
            "corfu.tools.cli.streams.stream:stream",
            "Create, list, show and delete streams, which are named parts of the log.",
        ),
        "table": ListedCommand(
            "corfu.tools.cli.streams.table:table",
            "Read and change tables, which are key-value maps in the log.",
        ),
        "group": ListedCommand(
            "corfu.tools.cli.streams.group:group",
            "Show consumer groups and their lag, and move their cursors.",
        ),
        "queue": ListedCommand(
            "corfu.tools.cli.streams.queue:queue",
            "Show and manage work queues, their jobs and their dead letters.",
        ),
        "retention": ListedCommand(
            "corfu.tools.cli.lifecycle.retention:retention",
            "Delete old entries automatically, by age and by size.",
        ),
        "archive": ListedCommand(
            "corfu.tools.cli.lifecycle.archive:archive",
            "Move old entries from the storage units into files, in folders or S3.",
        ),
        "backup": ListedCommand(
            "corfu.tools.cli.lifecycle.backup:backup",
            "Back up the cluster to a folder or to S3, and check backups.",
        ),
        "mirror": ListedCommand(
            "corfu.tools.cli.streams.mirror:mirror",
            "Copy streams and groups from another cluster into this one.",
        ),
        "dict": ListedCommand(
            "corfu.tools.cli.data.dictionary:dictionary_group",
            "Train zstd dictionaries for logs of small records.",
        ),
    },
    "Cluster": {
        "dev": ListedCommand(
            "corfu.tools.cli.local.dev:dev",
            "Run a cluster on this machine until Ctrl-C, or until COMMAND exits.",
        ),
        "deploy": ListedCommand(
            "corfu.tools.cli.deployment.deploy:deploy",
            "Set up, change, restart or upgrade a cluster on your own machines.",
        ),
        "key": ListedCommand(
            "corfu.tools.cli.keys.key:key",
            "Control who may read, append and administer, and encrypt all traffic.",
        ),
        "status": ListedCommand(
            "corfu.tools.cli.cluster.status:status",
            "Show the leader, the chains, the tail, the archive, the versions and any problems.",
        ),
        "alive": ListedCommand(
            "corfu.tools.cli.cluster.alive:alive",
            "Check whether one replica, storage unit or archiver responds.",
        ),
        "top": ListedCommand(
            "corfu.tools.cli.cluster.top:top", "Show rates, latencies, chains and rebuilds live."
        ),
        "console": ListedCommand(
            "corfu.tools.console.command:console",
            "Serve a web page and metrics for the cluster until Ctrl-C.",
        ),
        "gateway": ListedCommand(
            "corfu.tools.cli.gateways.gateway:gateway",
            "Serve the log to Kafka, Kinesis and Pulsar clients.",
        ),
        "service": ListedCommand(
            "corfu.tools.cli.cluster.service:service",
            "List, add or remove the gateways, archivers, mirrors and backups that are expected.",
        ),
        "entry": ListedCommand(
            "corfu.tools.cli.cluster.entry:entry",
            "Show what each unit stores at OFFSET, and what a reader gets.",
        ),
        "holes": ListedCommand(
            "corfu.tools.cli.cluster.holes:holes",
            "List offsets below the tail that are not fully replicated on their chain.",
        ),
        "unit": ListedCommand(
            "corfu.tools.cli.cluster.unit:unit", "List, drain or replace storage units."
        ),
        "maintenance": ListedCommand(
            "corfu.tools.cli.cluster.maintenance:maintenance",
            "Stop units or machines for a while, without copying their disks.",
        ),
        "chain": ListedCommand(
            "corfu.tools.cli.cluster.chain:chain",
            "Inspect chains, add or retire a chain, or abandon one whose disks are lost.",
        ),
        "layout": ListedCommand(
            "corfu.tools.cli.cluster.layout:layout",
            "Inspect the layout, which maps offsets to units.",
        ),
        "sequencer": ListedCommand(
            "corfu.tools.cli.cluster.sequencer:sequencer",
            "Inspect, add, remove or replace replicas, or transfer leadership.",
        ),
        "recover": ListedCommand(
            "corfu.tools.cli.cluster.recover:recover",
            "Recover from lost replicas, or from the power loss of a chain.",
        ),
        "scrub": ListedCommand(
            "corfu.tools.cli.cluster.scrub:scrub",
            "Make the units verify their stored data and repair any damage.",
        ),
        "debug": ListedCommand(
            "corfu.tools.cli.cluster.debug:debug", "Collect diagnostics for a bug report."
        ),
    },
    "Shell": {
        "completion": ListedCommand(
            "corfu.tools.cli.completion:completion", "Print the completion script for a shell."
        ),
    },
    "Benchmarks and tests": {
        "bench": ListedCommand(
            "corfu.tools.lab.bench.bench_command:bench",
            "Measure a cluster's throughput, latency and CPU usage.",
        ),
        "verify": ListedCommand(
            "corfu.tools.lab.workload.verify_command:verify",
            "Run a workload against a live cluster and check the log's guarantees.",
        ),
        "check": ListedCommand(
            "corfu.tools.lab.history.check_command:check_command",
            "Check recorded histories against the log's guarantees.",
        ),
        "simulate": ListedCommand(
            "corfu.tools.lab.sim.simulate_command:simulate",
            "Simulate clusters with faults in virtual time, and check the log's guarantees.",
        ),
        "nemesis": ListedCommand(
            "corfu.tools.lab.nemesis.nemesis_command:nemesis",
            "Kill, pause and wipe the servers of a local cluster under load, and check the log.",
        ),
    },
}
"""The commands by section of the help."""

COMMANDS = {name: each for section in SECTIONS.values() for name, each in section.items()}

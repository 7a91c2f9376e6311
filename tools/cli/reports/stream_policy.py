"""The policies of streams, as commands describe them, measure them and take them from topics."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.directory.trim_holds import read_trim_holds
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.archive_results import ArchiveUsage
from corfu.health.archive import few_copies
from corfu.messages import PolicyOwner, Retention, StreamPolicy, StreamState
from corfu.text.display import retention_text, size_text
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.types import StreamId

_OWNER_TEXTS = {
    PolicyOwner.TOPIC: " (Kafka configs)",
    PolicyOwner.UNADOPTED: " (Kafka configs, not adopted)",
    PolicyOwner.GATEWAY: " (Kinesis or Pulsar retention)",
}


def policy_text(state: StreamState) -> str:
    """Describe what a stream keeps, as the object of the verb "keeps"."""
    policy = state.policy
    text = retention_text(policy.time_s or policy.expiry_s, policy.size_bytes)
    if policy.inherits:
        text = "what the log keeps"
    limit = "" if text == "everything" else f" within {text}"
    if policy.deletes_finished:
        text = f"what its queues and groups have not finished{limit}"
    if policy.compacts:
        tombstones = retention_text(max(1, policy.tombstones_s), 0).removeprefix("the last ")
        text = f"the last record of each key{limit}, and tombstones for {tombstones}"
        if policy.lag_s_max:
            lag = retention_text(policy.lag_s_max, 0).removeprefix("the last ")
            text += f", with a maximum compaction lag of {lag}"
    return text + _OWNER_TEXTS.get(state.owner, "")


def policy_json(state: StreamState) -> dict[str, object]:
    """Return a stream's policy and start as JSON values."""
    policy = state.policy
    return {
        "set_by": None if state.owner is PolicyOwner.NOBODY else state.owner.name.lower(),
        "inherits": policy.inherits,
        "time_s": policy.time_s or policy.expiry_s or None,
        "bytes": policy.size_bytes or None,
        "until_finished": policy.deletes_finished,
        "compact": policy.compacts,
        "tombstones_s": policy.tombstones_s if policy.compacts else None,
        "max_compaction_lag_s": policy.lag_s_max or None,
        "start": state.start,
    }


async def read_states(log: LogClient) -> dict[StreamId, StreamState]:
    """Return the states of the streams that were ever changed. The archive must be on."""
    states, _ = await log.archive.states(log.internals.deadline(None))
    return {state.stream: state for state in states}


async def read_state(log: LogClient, name: str) -> StreamState:
    """Return a stream's state. Raises UsageError if the archive is off, or the name is unknown."""
    return await log.deleter.read_state(name, log.internals.deadline(None))


async def warn_of_few_copies(log: LogClient) -> None:
    """Warn before a command that makes the units evict records to too few archivers."""
    required = await log.archive.required_copies(log.internals.deadline(None))
    if required < 2 or not log.archive.archivers:
        return
    config = (await log.archive.planned_status(log.internals.deadline(None))).config
    placement = (await log.archive.report_members(log.internals.deadline(None))).members.placement
    # An archiver that is only restarting still counts.
    running = max(config.copies, len(log.archive.archivers))
    if not config.store and (count := len(placement.active) if placement else running) < required:
        command = "rebalance" if config.revision else "on --when-needed"
        warn(
            "deletions move the earlier records of all streams to the archive, where "
            + ": ".join(few_copies(count, required, command))
        )


async def measure(
    log: LogClient, trial: StreamState | None = None, retention: Retention | None = None
) -> ArchiveUsage | None:
    """Return `ArchiveClient.usage`. If no archiver reports it, print a warning and return None.

    An idle archive knows no sizes either, but needs no warning.
    """
    try:
        report = await log.archive.report(log.internals.deadline(None))
        if report.status is None:
            return None
        if report.archivers:
            return await log.archive.usage(log.internals.deadline(None), trial, retention)
        why = NO_ARCHIVER
    except UnavailableError as error:
        why = str(error)
    warn(f"the sizes in the archive are unknown: {why}")
    return None


class StreamBytes(NamedTuple):
    """The archived bytes of a stream, and those that a policy deletes. None means unknown."""

    kept: int | None
    due: int | None

    @staticmethod
    def of(usage: ArchiveUsage | None, stream: StreamId) -> StreamBytes:
        """Return one stream's part of a measurement."""
        if usage is None:
            return StreamBytes(None, None)
        found = next((each for each in usage.streams if each.stream == stream), None)
        return StreamBytes(found.kept_bytes, found.due_bytes) if found else StreamBytes(0, 0)

    @property
    def due_text(self) -> str:
        """The deleted part of the archived bytes, in words."""
        if self.kept is None or self.due is None:
            return "an unknown amount"
        if not self.due:
            return "nothing"
        return f"about {size_text(self.due)} of {size_text(self.kept)}"


async def topic_policies(log: LogClient) -> dict[str, StreamPolicy]:
    """Return the policy that the configs of each Kafka topic describe. No gateway needs to run."""
    # There is no limit before the first gateway, or after `corfu gateway release`.
    if (await read_trim_holds(log, log.internals.deadline(None))).limit is None:
        return {}
    # Imported late because they are slow to load, and `corfu --help` loads this module.
    from corfu.gateway.core.tasks import run_until_first
    from corfu.gateway.kafka.broker.replay import StateReplayer
    from corfu.gateway.kafka.broker.topic_policies import policy_of

    replayer = StateReplayer(log)
    try:
        async with asyncio.timeout(log.settings.timeout_s):
            await run_until_first(replayer.run(), replayer.catch_up())
    except (TimeoutError, UnavailableError) as error:
        raise CommandError(
            "the configs of the Kafka topics could not be read in time: make sure that a gateway "
            "is running, and try again",
            Status.UNAVAILABLE,
        ) from error
    topics = replayer.state.topics.values()
    return {each.name: policy_of(each.configs, len(each.partitions)) for each in topics}

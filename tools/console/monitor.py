"""Cached view of the cluster, shared by all requests to the console.

The cluster is polled at most about once a second, and only while requests arrive.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any

from corfu.admin.admin_client import KEYS_TIMEOUT_S, SERVER_TIMEOUT_S, AdminClient
from corfu.admin.group_client import GroupClient
from corfu.admin.group_starts import passed_starts
from corfu.admin.record_lag import NOT_COUNTED, lag_fields
from corfu.admin.stream_stats import ReadBudget, StreamMeter, StreamReport
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.health.status import ClusterStatus
from corfu.keys import Role
from corfu.messages import (
    GroupsAre,
    GroupSummary,
    KeysAre,
    ListAllKeys,
    ListGroups,
    is_internal,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.tools.cli.reports.gateway_status import report_json
from corfu.tools.cli.reports.group_listing import (
    KAFKA,
    NATIVE,
    GroupListing,
    group_json,
    kafka_group_json,
    summary_json,
)
from corfu.tools.cli.reports.key_status import has_keys, key_lines, listed_json
from corfu.tools.cli.reports.layout_history import epoch_details, history_json
from corfu.tools.cli.reports.polling import KAFKA_TIMEOUT_S, ClusterPoller
from corfu.tools.cli.reports.snapshot_json import snapshot_json
from corfu.tools.cli.reports.status_archive import ArchiveSizes, archive_json, read_sizes
from corfu.tools.mirror.status import MirrorStatus
from corfu.types import Address, Offset

from .backlogs import BacklogMonitor
from .metrics import Listing

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot


_FRESH_S = 0.9
_KEYS_FRESH_S = 5.0

_STREAMS_FRESH_S = 1.9
_STREAMS_PAUSE_FACTOR, _STREAMS_PAUSE_S_MAX = 4, 30.0
"""A slow measurement of the streams is reused for this many times its duration, up to a limit."""

_STREAMS_BUDGET = ReadBudget(4 << 20, 1.0)

_SIZES_FRESH_S = 10.0
"""An archiver visits the footer of every file to measure the archive."""

_ARCHIVED_SHOWN_MAX = 10

_SHOWN_MAX = 200
"""Most streams and groups in a state, and about the most groups fetched per second."""


class ClusterMonitor:
    """Caches cluster state for all requests, so that ten open pages cost the same as one."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Store the cluster string. Nothing is polled before the first request."""
        self.closing = asyncio.Event()
        """Set at shutdown, to end the event streams."""
        self._poller = ClusterPoller(cluster, dictionaries)
        self._failure: tuple[float, CommandError | CorfuError] | None = None
        """The end time and the error of the last poll that failed."""
        self._lock = asyncio.Lock()
        self._listing: Listing | None = None
        self._listing_until = 0.0
        self._keys: KeysAre | None = None
        self._keys_until = 0.0
        self._kafka_lock = asyncio.Lock()
        self._kafka: GatewaySnapshot | None = None
        self._kafka_until = 0.0
        self._streams_lock = asyncio.Lock()
        self._meter: StreamMeter | None = None
        self._streams: StreamReport | None = None
        self._streams_until = 0.0
        self._sizes: ArchiveSizes | None = None
        self._sizes_until = 0.0
        self._backlogs = BacklogMonitor(self.log)

    @property
    def cluster(self) -> str:
        """The cluster string, including the replicas that were added since the start."""
        return self._poller.cluster

    async def snapshots(self) -> tuple[ClusterStatus, ...]:
        """Return the recent snapshots, oldest first. The newest is less than a second old.

        Raises:
            CommandError: No replica responds.
            CorfuError: The cluster cannot be queried.
        """
        asked_at = time.monotonic()
        async with self._lock:
            # During an outage, the requests that waited for a poll share its timeout.
            if self._failure is not None and asked_at < self._failure[0]:
                raise self._failure[1]
            snapshots = self._poller.snapshots
            if not snapshots or time.monotonic() - snapshots[-1].at > _FRESH_S:
                try:
                    if (await self._poller.poll()).has_lost_leader:
                        # Otherwise each of the caller's next requests would wait for that leader.
                        await self._poller.poll()
                except (CommandError, CorfuError) as error:
                    self._failure = time.monotonic(), error
                    raise
            return tuple(snapshots)

    async def state(self) -> dict[str, Any]:
        """Return the state that the page shows, or an `error` if the cluster is unreachable."""
        try:
            snapshots = await self.snapshots()
            state = snapshot_json(snapshots)
            listing = await self.listing()
            keys = await self.keys()
            kafka = await self.kafka()
            archive = await self.archive(_ARCHIVED_SHOWN_MAX)
        except (CommandError, CorfuError) as error:
            return {"error": str(error)}
        return {
            **state,
            "listing": listing and _listing_json(listing, state["trimmed"]),
            "archive": archive,
            "mirrors": [
                {**each.as_json(), "progress": each.progress, "is_late": each.is_late}
                for each in self.mirrors
            ],
            "kafka": kafka and kafka.as_json(),
            "kinesis": list(map(report_json, snapshots[-1].kinesis)),
            "pulsar": list(map(report_json, snapshots[-1].pulsar)),
            "keys": keys
            and {
                "summary": key_lines(keys),
                "used": has_keys(keys),
                "listed": listed_json(keys),
            },
        }

    async def archive(self, streams_max: int | None = None) -> dict[str, object] | None:
        """Return the archive as `corfu status -o json` prints it; None if it is off."""
        if (archive := (await self.snapshots())[-1].archive) is None:
            return None
        return archive_json(archive, await self.archive_sizes(), streams_max)

    async def archive_sizes(self) -> ArchiveSizes | None:
        """Return the size of the archive's streams; None if no archiver reports it."""
        async with self._lock:
            snapshot = self._poller.snapshots[-1]
            if snapshot.archive is None or not snapshot.archive.archivers:
                self._sizes, self._sizes_until = None, 0.0
            elif time.monotonic() >= self._sizes_until:
                client = await self._poller.client()
                self._sizes = await read_sizes(client, snapshot)
                self._sizes_until = time.monotonic() + _SIZES_FRESH_S
            return self._sizes

    @property
    def mirrors(self) -> list[MirrorStatus]:
        """The mirrors into this cluster, as of the last poll."""
        return self._poller.mirrors

    async def keys(self) -> KeysAre | None:
        """Return the cluster's key status. With an admin key, it includes the list of keys."""
        async with self._lock:
            if time.monotonic() >= self._keys_until:
                client, health = await self._poller.client(), self._poller.snapshots[-1]
                if client.key is None or client.key.role < Role.ADMIN:
                    self._keys = await client.keys(health)
                else:
                    leader = health.leader_address
                    self._keys = None if leader is None else await _ask_keys(client, leader)
                self._keys_until = time.monotonic() + _KEYS_FRESH_S
            return self._keys

    async def listing(self) -> Listing | None:
        """Return the streams and groups; None if the last known leader does not provide them."""
        async with self._lock:
            if time.monotonic() >= self._listing_until:
                found = await _ask_listing(await self._poller.client(), self._poller.snapshots[-1])
                count = 0 if found is None else len(found.groups) + len(found.streams) / 10
                self._listing = found
                self._listing_until = time.monotonic() + max(_FRESH_S, count / _SHOWN_MAX)
            return self._listing

    async def kafka(self) -> GatewaySnapshot | None:
        """Return the Kafka gateways, their topics and groups; None if none has ever run."""
        async with self._kafka_lock:
            if time.monotonic() >= self._kafka_until:
                self._kafka = await self._poller.kafka(KAFKA_TIMEOUT_S)
                self._kafka_until = time.monotonic() + _FRESH_S
            return self._kafka

    async def backlogs(self) -> BacklogMonitor:
        """Return the job counts of the queues, and the lag of the native groups in records."""
        listing = await self.listing()
        await self._backlogs.poll(None if listing is None else listing.groups)
        return self._backlogs

    async def groups(self) -> GroupListing:
        """Return the groups of both kinds.

        Raises:
            CommandError: No leader responds.
        """
        trim_mark = (await self.snapshots())[-1].best.trim_mark
        if (listing := await self.listing()) is None:
            raise CommandError("no leader responds", Status.UNAVAILABLE)
        lags = (await self.backlogs()).lags
        return GroupListing(listing.groups, trim_mark, await self.kafka(), listing.passed, lags)

    async def group(self, name: str, kind: str) -> dict[str, Any]:
        """Return one group as `corfu group show -o json` prints it.

        Raises:
            ValueError: There is no such group.
        """
        if kind == NATIVE:
            groups = GroupClient(await self.log())
            if info := await groups.find(name):
                lag = lag_fields((await self.backlogs()).lags.get(name, NOT_COUNTED))
                return group_json(info, await groups.passed_starts([info.summary])) | lag
        elif kind == KAFKA:
            listing = await self.groups()
            if listing.problem:
                raise CommandError(listing.problem, Status.UNAVAILABLE)
            if group := listing.kafka_group(name):
                return kafka_group_json(group)
        raise ValueError(f"there is no {kind} group {name!r}")

    async def streams(self) -> StreamReport:
        """Return the streams' sizes and rates."""
        log = await self.log()
        async with self._streams_lock:
            if self._meter is None or self._meter.log is not log:
                self._meter, self._streams = StreamMeter(log, log.internals.wall_time), None
            began = time.monotonic()
            if self._streams is None or began >= self._streams_until:
                self._streams = await self._meter.measure(_STREAMS_BUDGET)
                now = time.monotonic()
                pause_s = min(_STREAMS_PAUSE_S_MAX, _STREAMS_PAUSE_FACTOR * (now - began))
                self._streams_until = now + max(_STREAMS_FRESH_S, pause_s)
            return self._streams

    async def history(self) -> list[dict[str, object]]:
        """Return the past layouts, newest first, with the changes of each."""
        health = (await self.snapshots())[-1]
        async with self._lock:
            client = await self._poller.client()
            past = await client.past(health, STATUS_TIMEOUT_S)
            return history_json(past, await epoch_details(client, health))[::-1]

    async def log(self) -> LogClient:
        """Return the log client, opened on first use and reopened if the cluster or key changes.

        Raises:
            CommandError: No replica responds.
            CorfuError: The log cannot be opened.
        """
        await self.snapshots()
        return await self._poller.log()

    async def close(self) -> None:
        """Close the clients."""
        await self._backlogs.close()
        await self._poller.close()


async def _ask_keys(client: AdminClient, leader: Address) -> KeysAre | None:
    """Fetch the list of keys, including those of tenants; None on failure."""
    found = await client.ask(leader, ListAllKeys(client.new_request()), KEYS_TIMEOUT_S)
    return found if isinstance(found, KeysAre) else None


async def _ask_listing(client: AdminClient, snapshot: ClusterStatus) -> Listing | None:
    """Fetch the streams and groups; None on failure.

    The timeout is short, because the rest of the page waits.
    """
    leader = snapshot.leader_address
    if leader is None or (found := await client.streams(leader)) is None:
        return None
    streams = [each.name for each in found]
    groups: list[GroupSummary] = []
    more = bool(streams)
    while more:
        after = groups[-1].name if groups else ""
        page = await client.ask(leader, ListGroups(client.new_request(), after), STATUS_TIMEOUT_S)
        if not isinstance(page, GroupsAre):
            return None
        groups += page.groups
        more = page.more
    passed = await passed_starts(
        lambda message: client.ask(leader, message, SERVER_TIMEOUT_S),
        client.new_request,
        () if snapshot.archive is None else groups,
        {each.name: each.id for each in found},
    )
    names = tuple(sorted(each for each in streams if not is_internal(each)))
    return None if passed is None else Listing(names, tuple(groups), passed)


def _listing_json(listing: Listing, trim_mark: Offset) -> dict[str, object]:
    """Return a listing as JSON values. If there are too many groups, keep those that lag most."""
    behind = sorted(listing.groups, key=lambda each: each.cursor)[:_SHOWN_MAX]
    return {
        "streams": listing.streams[:_SHOWN_MAX],
        "stream_count": len(listing.streams),
        "groups": [
            summary_json(each, trim_mark, listing.passed)
            for each in sorted(behind, key=lambda g: g.name)
        ],
        "group_count": len(listing.groups),
    }

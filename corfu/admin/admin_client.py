"""Client that sends single requests to replicas and units without opening the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from statistics import median

from corfu.client.directory.keys import key_status
from corfu.client.directory.stream_listing import StreamListing
from corfu.cluster.addresses import UDP_HINT, format_tried, parse_addresses
from corfu.cluster.layout import Layout
from corfu.cluster.version_skew import is_old_replica
from corfu.errors import OldReplicaError, UnavailableError, UsageError
from corfu.health.disks import is_check_pending, with_replica_disks
from corfu.health.network import with_network_faults
from corfu.health.summary import (
    SILENT_MS,
    Health,
    assess,
    awaits_probe,
    is_retired,
    is_up,
    released_problems,
    with_lagging_replicas,
    with_vacancies,
)
from corfu.keys import AccessKey
from corfu.messages import (
    CountsAre,
    GetCounts,
    GetHistory,
    GetReasons,
    GetServer,
    GetSpace,
    GetStatus,
    GetTimes,
    HistoryIs,
    Inspect,
    Inspected,
    KeysAre,
    ListStreams,
    Message,
    NamedStream,
    ReasonsAre,
    SpaceIs,
    StatusIs,
    StreamsAre,
    TimesAre,
    UnitStatus,
)
from corfu.ports import DeniedError, Network, UnansweredError
from corfu.runtime.driver import Driver
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, RequestId

SERVER_TIMEOUT_S = 0.3
"""Timeout of a request for details, without which a report is still useful."""

KEYS_TIMEOUT_S = 1.5
"""Timeout of a key status request, for which the replica queries every server."""

_COUNTERS_TIMEOUT_S = 1.5
"""Timeout of the second request for a replica's counters. Only they show some problems."""

LATENCY_PROBE_TIMEOUT_S = 1.0
_LATENCY_PROBES, _PROBE_INTERVAL_S = 5, 0.03

_DISK_POLL_S_MIN = 0.005
_HEALTH_POLL_S = 0.1

COMMIT_US = "commit_us"
"""Name of the server counter with the recent mean commit time, in microseconds."""

Counts = Mapping[Address, Mapping[str, int]]
"""The counters of each server."""


class AdminClient:
    """Sends status and admin requests to replicas and units. Created by `connect_admin`."""

    def __init__(self, driver: Driver, key: AccessKey | None = None) -> None:
        self._driver = driver
        self.key = key
        self.denials: dict[Address, DeniedError] = {}
        """The replicas that denied the last status request, with their errors."""
        self._listed_as: dict[Address, Address] = {}
        """The listed address of the member that last replied at each address."""

    @property
    def driver(self) -> Driver:
        """The driver, for procedures that are written against ports."""
        return self._driver

    @property
    def may_lack_key(self) -> bool:
        """Whether a replica does not recognise the key. A revoked key is recognised."""
        return any(not each.certain for each in self.denials.values())

    def own_address(self, server: Address) -> Address | None:
        """Return a server's numeric address within the cluster, even if its port is published."""
        return self._driver.addresses.resolve_unmapped(server)

    def new_request(self) -> RequestId:
        """Return the id for the next message."""
        return self._driver.new_request()

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message | None:
        """Send a request and return the reply, or None if none arrives within `budget_s`.

        Call `statuses` first: every request but `GetStatus` needs the cluster id.
        """
        try:
            return await self._driver.ask(to, message, budget_s)
        except UnansweredError:
            return None

    async def statuses(self, replicas: tuple[Address, ...], budget_s: float) -> list[StatusIs]:
        """Return the status from each replica that responds.

        Raises:
            UsageError: The replicas belong to different clusters.
            DeniedError: No replica responds, and at least one rejects the key.
        """
        found = await self._statuses(replicas, budget_s)
        if not found and self.denials:
            raise next(iter(self.denials.values()))
        return found

    async def _statuses(self, replicas: tuple[Address, ...], budget_s: float) -> list[StatusIs]:
        requests = (_ask(self._driver, to, budget_s, self.denials) for to in replicas)
        answers = await asyncio.gather(*requests)
        found = [answer for answer in answers if answer is not None]
        if len({answer.layout.cluster for answer in found}) > 1:
            owners = ", ".join(
                f"{to} belongs to {answer.layout.cluster.hex()}"
                for to, answer in zip(replicas, answers, strict=True)
                if answer is not None
            )
            raise UsageError(f"the addresses must all belong to one cluster: {owners}")
        for to, answer in zip(replicas, answers, strict=True):
            self._listed_as.pop(to, None)
            for member in () if answer is None else answer.replicas:
                if answer is not None and member.replica == answer.replica:
                    self._listed_as[to] = member.address
        if found:
            self._driver.link.cluster = found[0].layout.cluster
        return found

    async def require_supported(self, status: StatusIs, timeout_s: float) -> None:
        """Check that the replica that sent `status` is recent enough for a change.

        Raises:
            OldReplicaError: It is more than one release older.
            UnavailableError: It does not report its version in time.
        """
        deadline = self._driver.now() + timeout_s
        for listed in (each.address for each in status.replicas if each.replica == status.replica):
            name = f"replica {status.replica} at {listed}"
            at = next((to for to, each in self._listed_as.items() if each == listed), listed)
            while (is_old := await is_old_replica(self._driver, at)) is None:
                if self._driver.now() >= deadline:
                    raise UnavailableError(f"{name} has stopped answering")
                await self._driver.sleep(_HEALTH_POLL_S)
            if is_old:
                raise OldReplicaError((name,))

    async def refused(self, servers: Sequence[Address]) -> dict[Address, str]:
        """Return the servers that cannot create a journal file, each with the reason."""
        answers = await self._ask_each(servers, GetSpace)
        return {
            to: each.refused for to, each in answers if isinstance(each, SpaceIs) and each.refused
        }

    async def response_times(self, servers: Sequence[Address]) -> dict[Address, float]:
        """Return each server's median response time over several probes, in seconds."""

        async def one(to: Address) -> float | None:
            took: list[float] = []
            for _ in range(_LATENCY_PROBES):
                began = self._driver.now()
                if (
                    await self.ask(to, GetServer(self.new_request()), LATENCY_PROBE_TIMEOUT_S)
                    is None
                ):
                    return None
                took.append(self._driver.now() - began)
                await self._driver.sleep(_PROBE_INTERVAL_S)
            return median(took)

        found = zip(servers, await asyncio.gather(*map(one, servers)), strict=True)
        return {to: took_s for to, took_s in found if took_s is not None}

    async def counts(
        self, servers: Sequence[Address], budget_s: float = SERVER_TIMEOUT_S
    ) -> dict[Address, dict[str, int]]:
        """Return the counters of each server that responds."""
        answers = await self._ask_each(servers, GetCounts, budget_s)
        return {
            to: {count.name: count.value for count in each.counts}
            for to, each in answers
            if isinstance(each, CountsAre)
        }

    async def streams(self, leader: Address) -> list[NamedStream] | None:
        """Return all streams, oldest first; None if the leader does not list them in time."""
        listing = StreamListing()
        while True:
            request = ListStreams(self.new_request(), listing.skip)
            page = await self.ask(leader, request, SERVER_TIMEOUT_S)
            if not isinstance(page, StreamsAre):
                return None
            if listing.add_page(page):
                return listing.found

    async def _ask_each(
        self,
        servers: Sequence[Address],
        request_type: type[GetSpace | GetCounts],
        budget_s: float = SERVER_TIMEOUT_S,
    ) -> list[tuple[Address, Message | None]]:
        asked = (self.ask(to, request_type(self.new_request()), budget_s) for to in servers)
        return list(zip(servers, await asyncio.gather(*asked), strict=True))

    async def past(self, health: Health, budget_s: float) -> tuple[Layout, ...]:
        """Return the retained history of activated layouts, oldest first.

        Raises:
            UnavailableError: No replica returns the history.
        """
        # Prefer the replica that `health` is based on: another may have applied fewer slots.
        best = health.best.replica
        for replica in sorted(health.replicas, key=lambda each: each.id != best):
            if replica.answer is None:
                continue
            reply = await self.ask(replica.address, GetHistory(self.new_request()), budget_s)
            if isinstance(reply, HistoryIs):
                return reply.layouts
        raise UnavailableError("no replica returned the layout history")

    async def epoch_times(self, health: Health, wall: Callable[[], float]) -> dict[Epoch, float]:
        """Return the Unix time at which each epoch became active, where a replica knows it."""

        async def one(to: Address) -> None:
            answer = await self.ask(to, GetTimes(self.new_request()), SERVER_TIMEOUT_S)
            now = wall()
            if isinstance(answer, TimesAre):
                for each in answer.epochs:
                    # Take the earliest: a partitioned replica learned of the epoch late.
                    at = now - each.ago_ms / 1000
                    found[each.epoch] = min(at, found.get(each.epoch, at))

        found: dict[Epoch, float] = {}
        await asyncio.gather(*map(one, _live_replicas(health)))
        return found

    async def epoch_reasons(self, health: Health) -> dict[Epoch, str]:
        """Return the reason for each epoch change, where a replica knows it."""
        requests = (
            self.ask(to, GetReasons(self.new_request()), SERVER_TIMEOUT_S)
            for to in _live_replicas(health)
        )
        answers = await asyncio.gather(*requests)
        reason_lists = [each.reasons for each in answers if isinstance(each, ReasonsAre)]
        return {reason.epoch: reason.text for reasons in reason_lists for reason in reasons}

    async def health(self, cluster: str, budget_s: float) -> Health:
        """Query the replicas of a cluster string and assess the cluster's health.

        Raises:
            UsageError: `cluster` is not a list of addresses.
            UnavailableError: No replica responds.
        """
        asked = parse_addresses(cluster)
        answers = await self.statuses(asked, budget_s)
        if not answers:
            raise UnavailableError(
                f"no replica answers at {format_tried(asked, self._driver.resolve)}; {UDP_HINT}"
            )
        # Also query replacement replicas that the cluster string does not list.
        members = {each.address for answer in answers for each in answer.replicas}
        # A host name and its IP address identify the same replica.
        resolve = self._driver.resolve
        member_by_address = {resolve(member) or member: member for member in members}
        asked = tuple(member_by_address.get(resolve(each) or each, each) for each in asked)
        more = tuple(sorted(members - {*asked}))
        # So does any other address at which it has replied, such as localhost.
        asked = tuple(
            each if each in members else self._listed_as.get(each, each) for each in asked
        )
        health = await self._assess(
            asked, [*answers, *await self._statuses(more, budget_s)], budget_s
        )
        health = await self._with_replica_counters(health, budget_s)
        return replace(health, remarks=(*health.remarks, *map(str, self.denials.values())))

    async def confirmed_health(self, cluster: str, budget_s: float) -> Health:
        """Like `health`, but give the leader time to probe a unit before reporting it."""
        deadline = self._driver.now() + SILENT_MS / 1000
        health = await self.health(cluster, budget_s)
        while awaits_probe(health) and self._driver.now() < deadline:
            await self._driver.sleep(_HEALTH_POLL_S)
            health = await self.health(cluster, budget_s)
        return health

    async def _assess(
        self, asked: tuple[Address, ...], answers: list[StatusIs], budget_s: float
    ) -> Health:
        """Assess the replies, after verifying what they imply about silent servers."""
        health = assess(asked, answers)
        if health.unreachable_leader is not None:
            # These replies are one timeout old, and the leader may have failed just before them.
            live = tuple(_live_replicas(health))
            answers = [*answers, *await statuses(self._driver, live, SERVER_TIMEOUT_S)]
            health = assess(asked, answers)
        best = health.best
        silent = [each for each in best.units if not (is_up(each) or is_retired(best, each))]
        running = await asyncio.gather(*map(self._is_running, silent))
        reached = frozenset(each.unit for each in compress(silent, running))
        return assess(asked, answers, reached, 1000 * budget_s)

    async def _is_running(self, unit: UnitStatus) -> bool:
        """Return True if a unit answers with the folder that the layout lists."""
        reply = await self.ask(unit.address, self.identity_request(), SERVER_TIMEOUT_S)
        listed = unit.unit, unit.incarnation
        return isinstance(reply, Inspected) and (reply.unit, reply.incarnation) == listed

    def identity_request(self) -> Inspect:
        """Return a request that units of every version answer in any epoch, without a disk read."""
        return Inspect(self.new_request(), Offset(OFFSET_MAX - 1), Offset(OFFSET_MAX))

    async def _with_replica_counters(self, health: Health, budget_s: float) -> Health:
        """Wait for the test writes that the status requests began, and add the problems found."""
        counts: dict[Address, dict[str, int]] = {}
        pending, pause_s = _live_replicas(health), _DISK_POLL_S_MIN
        while True:
            replies = await self.counts(pending)
            if late := [to for to in pending if to not in replies]:
                # A replica that still returns its status gets more time for its counters.
                found = await asyncio.gather(*(_ask(self._driver, to, budget_s, {}) for to in late))
                live = [to for to, status in zip(late, found, strict=True) if status is not None]
                replies |= await self.counts(live, _COUNTERS_TIMEOUT_S)
                problems = [
                    f"the replica at {to} stopped answering during the check"
                    for to in late
                    if to not in live
                ]
                health = replace(health, problems=(*health.problems, *problems))
            counts |= replies
            if not (pending := [to for to, each in replies.items() if is_check_pending(each)]):
                break
            await self._driver.sleep(pause_s)
            pause_s = min(2 * pause_s, SERVER_TIMEOUT_S)
        leader = health.leader_counts(counts)
        health = replace(health, problems=(*health.problems, *released_problems(leader)))
        health = with_lagging_replicas(with_network_faults(health, leader), counts)
        return with_replica_disks(with_vacancies(health, counts), counts)

    async def keys(self, health: Health) -> KeysAre | None:
        """Return the cluster's key status; None if the queried replica does not reply."""
        return await key_status(
            self._driver, health.leader_address or _live_replicas(health)[0], KEYS_TIMEOUT_S
        )


async def statuses(
    network: Network, replicas: tuple[Address, ...], budget_s: float
) -> list[StatusIs]:
    """Return the status from each replica that responds within `budget_s`."""
    answers = await asyncio.gather(*(_ask(network, to, budget_s, {}) for to in replicas))
    return [answer for answer in answers if answer is not None]


def leader_with(health: Health, counts: Counts, counter: str) -> Address | None:
    """Return the leader's address if this counter shows that it has something to report."""
    return health.leader_address if health.leader_counts(counts).get(counter) else None


async def _ask(
    network: Network, to: Address, budget_s: float, denials: dict[Address, DeniedError]
) -> StatusIs | None:
    denials.pop(to, None)
    try:
        answer = await network.ask(to, GetStatus(network.new_request()), budget_s)
    except DeniedError as error:
        denials[to] = error
        return None
    except UnansweredError:
        return None
    return answer if isinstance(answer, StatusIs) else None


def _live_replicas(health: Health) -> list[Address]:
    """Return the addresses of the replicas that responded."""
    return [replica.address for replica in health.replicas if replica.answer is not None]

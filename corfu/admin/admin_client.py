"""Client that sends single requests to replicas and units without opening the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import TypeVar, TypeVarTuple

from corfu.client.cluster import Endpoint
from corfu.client.directory.keys import key_status
from corfu.client.directory.stream_listing import StreamListing
from corfu.cluster.addresses import UDP_HINT, format_tried, parse_addresses
from corfu.cluster.layout import Layout
from corfu.cluster.version_skew import is_old_replica
from corfu.errors import OldReplicaError, UnavailableError, UsageError
from corfu.health.checks import assess, checked
from corfu.health.problems import Problem, ProblemCode
from corfu.health.status import ClusterStatus, ReplicaHealth, ServerSample
from corfu.health.summary import SILENT_MS, is_detached, is_retired, is_up, leads
from corfu.keys import AccessKey
from corfu.messages import (
    FINDINGS_COUNTER,
    CountsAre,
    FindingsAre,
    GetCounts,
    GetFindings,
    GetHistory,
    GetReasons,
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
    StatusIs,
    StreamsAre,
    TimesAre,
    UnitStatus,
    findings_in,
)
from corfu.ports import Connect, DeniedError, Network, UnansweredError, ask_or_none
from corfu.runtime.driver import Driver
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, RequestId

SERVER_TIMEOUT_S = 0.3
"""Timeout of a request for details, without which a report is still useful."""

KEYS_TIMEOUT_S = 1.5
"""Timeout of a key status request, for which the replica queries every server."""

REPORT_TIMEOUT_S = 1.5
"""Timeout of a request to a replica that has just answered, for a part of the status."""

_HEALTH_POLL_S = 0.1

M = TypeVar("M", bound=Message)
Fields = TypeVarTuple("Fields")


class AdminClient:
    """Sends status and admin requests to replicas and units. Created by `connect_admin`."""

    def __init__(
        self, driver: Driver, key: AccessKey | None = None, connect: Connect | None = None
    ) -> None:
        self._driver = driver
        self.key = key
        self.connect = connect
        """Tests an address of a gateway. Without it, a status contacts none."""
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

    async def fetch(
        self,
        to: Address | None,
        kind: type[M],
        request: Callable[[RequestId, *Fields], Message],
        *fields: *Fields,
        budget_s: float = REPORT_TIMEOUT_S,
    ) -> M | None:
        """Like `ask`, but also return None without an address, or for a reply of another kind."""
        reply = to and await self.ask(to, request(self.new_request(), *fields), budget_s)
        return reply if isinstance(reply, kind) else None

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

    async def sample(
        self, name: str, server: Address, budget_s: float = SERVER_TIMEOUT_S
    ) -> ServerSample:
        """Return a server's counters and response time, and its findings if it is a replica."""
        return await sample_server(self._driver, name, server, budget_s)

    async def counts(
        self, servers: Sequence[Address], budget_s: float = SERVER_TIMEOUT_S
    ) -> dict[Address, Mapping[str, int]]:
        """Return the counters of each server that responds."""
        samples = await asyncio.gather(*(self.sample("", to, budget_s) for to in servers))
        return {each.address: each.counts for each in samples if each.counts is not None}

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

    async def past(self, health: ClusterStatus, budget_s: float) -> tuple[Layout, ...]:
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

    async def epoch_times(
        self, health: ClusterStatus, wall: Callable[[], float]
    ) -> dict[Epoch, float]:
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
        await asyncio.gather(*map(one, health.live_replicas))
        return found

    async def epoch_reasons(self, health: ClusterStatus) -> dict[Epoch, str]:
        """Return the reason for each epoch change, where a replica knows it."""
        requests = (
            self.ask(to, GetReasons(self.new_request()), SERVER_TIMEOUT_S)
            for to in health.live_replicas
        )
        answers = await asyncio.gather(*requests)
        reason_lists = [each.reasons for each in answers if isinstance(each, ReasonsAre)]
        return {reason.epoch: reason.text for reasons in reason_lists for reason in reasons}

    async def health(self, cluster: str, budget_s: float) -> ClusterStatus:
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
        servers = tuple(await asyncio.gather(*map(self._sample_replica, health.replicas)))
        failed = [
            Problem(
                ProblemCode.STATUS_INCOMPLETE,
                each.name,
                f"the replica at {each.address} stopped answering during the check",
            )
            for each in servers
            if each.counts is None and each.address in health.live_replicas
        ]
        failed += [
            Problem(ProblemCode.KEY_REFUSED, str(at), str(e)) for at, e in self.denials.items()
        ]
        return checked(replace(health, servers=servers, read_problems=tuple(failed)))

    async def confirmed_health(self, cluster: str, budget_s: float) -> ClusterStatus:
        """Like `health`, but give the leader time to probe a unit before reporting it."""
        deadline = self._driver.now() + SILENT_MS / 1000
        health = await self.health(cluster, budget_s)
        while awaits_probe(health) and self._driver.now() < deadline:
            await self._driver.sleep(_HEALTH_POLL_S)
            health = await self.health(cluster, budget_s)
        return health

    async def _assess(
        self, asked: tuple[Address, ...], answers: list[StatusIs], budget_s: float
    ) -> ClusterStatus:
        """Assess the replies, after verifying what they imply about silent servers."""
        health = assess(asked, answers)
        if health.unreachable_leader is not None:
            # These replies are one timeout old, and the leader may have failed just before them.
            live = tuple(health.live_replicas)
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

    async def _sample_replica(self, replica: ReplicaHealth) -> ServerSample:
        name = f"replica {replica.id}"
        if replica.answer is None:
            return ServerSample(name, replica.address, None)
        return await self.sample(name, replica.address, REPORT_TIMEOUT_S)

    async def keys(self, health: ClusterStatus) -> KeysAre | None:
        """Return the cluster's key status; None if the queried replica does not reply."""
        return await key_status(
            self._driver, health.leader_address or health.live_replicas[0], KEYS_TIMEOUT_S
        )


async def statuses(
    network: Network, replicas: tuple[Address, ...], budget_s: float
) -> list[StatusIs]:
    """Return the status from each replica that responds within `budget_s`."""
    answers = await asyncio.gather(*(_ask(network, to, budget_s, {}) for to in replicas))
    return [answer for answer in answers if answer is not None]


async def sample_server(
    network: Endpoint, name: str, server: Address, budget_s: float
) -> ServerSample:
    """Return a server's sample. It has no counters unless the server has answered all requests."""
    began = network.now()
    reply = await ask_or_none(network, server, GetCounts(network.new_request()), budget_s)
    if not isinstance(reply, CountsAre):
        return ServerSample(name, server, None)
    counts, took_s = {each.name: each.value for each in reply.counts}, network.now() - began
    if FINDINGS_COUNTER not in counts:
        return ServerSample(name, server, counts, took_s, findings_in(counts))
    reply = await ask_or_none(network, server, GetFindings(network.new_request()), budget_s)
    if not isinstance(reply, FindingsAre):
        return ServerSample(name, server, None)
    return ServerSample(name, server, counts, took_s, reply.findings)


def awaits_probe(status: ClusterStatus) -> bool:
    """Return True if the leader's next probe of a running unit may clear a problem.

    The leader learns of a unit's start, and of its new epoch, only from a probe.
    """
    best = status.best
    listed = {each.id for each in best.layout.units}
    return leads(best) and any(
        each.unit in status.reached
        or (is_up(each) and each.unit in listed and each.epoch < best.layout.epoch)
        for each in best.units
        if not (is_retired(best, each) or is_detached(best, each))
    )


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

"""The live gateways, with their listeners, problems and holds on trims."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from corfu.admin.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.client.directory.gateway_level import gateway_level
from corfu.cluster.trim_holds import TrimHolds
from corfu.gateway.kafka.state.levels import listeners_in_label, name_in_label
from corfu.gateway.kafka.state.topic_copies import COPIES_CONFIG, stored_copies
from corfu.health.summary import Health
from corfu.messages import (
    CUT_OFF_SUFFIX,
    EXTENDED_LEVEL,
    GATEWAYS_GROUP,
    NO_ARCHIVER_SUFFIX,
    STANDBY_SUFFIX,
    Cell,
    CellsAre,
    GetCells,
    GetGroup,
    GroupIs,
    MemberStatus,
    Retention,
)

_CELLS_TIMEOUT_S = 1.0

SAME_LISTENERS_REMEDY = "give all gateways the same listeners"


async def read_gateways(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[MemberStatus, ...] | None:
    """Return the live gateways, or None if no gateway has run or no leader replies."""
    if (leader := leader_with(health, counts, "has_gateways")) is None:
        return None
    request = GetGroup(client.new_request(), GATEWAYS_GROUP)
    reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
    return reply.members if isinstance(reply, GroupIs) else None


def with_gateways(health: Health, gateways: Sequence[MemberStatus]) -> Health:
    """Return `health` with the gateways that are cut off from servers, or lack a listener."""
    found = [_problem(each) for each in gateways if each.label.endswith(CUT_OFF_SUFFIX)]
    found += [
        f"gateway {name_in_label(each.label)} reaches no archiver, so its consumers cannot read "
        "evicted records: check the network between them, or stop that gateway"
        for each in gateways
        if each.label.endswith(NO_ARCHIVER_SUFFIX)
    ]
    found += [
        f"gateway {name_in_label(each.label)} is on standby, because it lacks a listener that the "
        f"others have: {SAME_LISTENERS_REMEDY}"
        for each in gateways
        if _is_on_standby(each)
    ]
    offered = [set(listeners_in_label(e.label)) for e in gateways if not _is_on_standby(e)]
    offered = [titles for titles in offered if titles]
    common = set.intersection(*offered) if offered else set()
    partial = [
        f"only some gateways have the listener {title}, so its clients cannot reach every "
        f"partition: {SAME_LISTENERS_REMEDY}"
        for title in sorted(set[str]().union(*offered) - common)
    ]
    # While a listener is being added, the clients of the common ones are served.
    remarks, found = (partial, found) if common else ([], found + partial)
    return replace(health, problems=(*health.problems, *found), remarks=(*health.remarks, *remarks))


def with_gateway_absence(health: Health, counts: Counts, *, is_absent: bool) -> Health:
    """Report that no gateway runs any more. After a clean stop, that is only a remark."""
    if not is_absent:
        return health
    text = "no Kafka gateway is running, so no Kafka partition has a leader"
    if leader_with(health, counts, "last_gateway_failed") is None:
        return replace(health, remarks=(*health.remarks, text))
    problem = f"{text}: the last one stopped answering. Start a gateway"
    return replace(health, problems=(*health.problems, problem))


def gateways_json(
    gateways: Sequence[MemberStatus], versions: Mapping[str, str | None]
) -> list[dict[str, object]]:
    """Return the address, listeners and version of each gateway that the leader has heard from."""
    return [
        {
            "address": name_in_label(each.label),
            "listeners": list(listeners_in_label(each.label)),
            "standby": _is_on_standby(each),
            "version": versions.get(name_in_label(each.label)),
        }
        for each in gateways
        if each.label
    ]


def gateway_lines(gateways: Sequence[MemberStatus]) -> list[str]:
    """Return a line with the listeners of each gateway that reports them."""
    return sorted(
        f"gateway {name_in_label(each.label)} has the listeners: {', '.join(titles)}"
        for each in gateways
        if (titles := listeners_in_label(each.label))
    )


def _is_on_standby(gateway: MemberStatus) -> bool:
    return gateway.label.endswith(STANDBY_SUFFIX)


def _problem(gateway: MemberStatus) -> str:
    has_slots = gateway.target.first < gateway.target.end
    effect = "its partitions are unavailable" if has_slots else "has given up its partitions"
    return (
        f"gateway {name_in_label(gateway.label)} cannot reach the storage units, and {effect}: "
        "check the network between them. It resumes by itself"
    )


async def read_cells(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[Cell, ...] | None:
    """Return the gateways' directory cells, or None if no gateway has run or no leader replies."""
    if (leader := leader_with(health, counts, "has_gateways")) is None:
        return None
    reply = await client.ask(leader, GetCells(client.new_request()), _CELLS_TIMEOUT_S)
    return reply.cells if isinstance(reply, CellsAre) else None


def with_topic_copies(health: Health, cells: Sequence[Cell], min_copies: int) -> Health:
    """Return `health` with the topics that require more copies than the cluster guarantees."""
    is_refused = (gateway_level(cells) or 0) >= EXTENDED_LEVEL
    effect = "are refused" if is_refused else "will be refused after `corfu sequencer upgrade`"
    found = [
        f"topic {name!r} has {COPIES_CONFIG}={copies}, but min_copies is {min_copies}, so its "
        f"writes with acks=all {effect}: lower that config, or raise --min-copies with "
        "`corfu chain copies`"
        for name, copies in stored_copies(cells).items()
        if copies > min_copies
    ]
    return replace(health, problems=(*health.problems, *found))


def with_trim_holds(health: Health, counts: Counts, cells: Sequence[Cell] | None) -> Health:
    """Return `health` with what holds back trims or retention, if the leader reports any."""
    if (leader := leader_with(health, counts, "trim_held")) is None:
        return health
    found = ["trims or retention are held back for Kafka gateways: see corfu retention show"]
    if cells is not None:
        retention = Retention(0, counts[leader]["retention_s"], counts[leader]["retention_bytes"])
        holds = TrimHolds.from_cells({each.name: each for each in cells}, health.best.trim_mark)
        found = holds.descriptions(retention)
    return replace(health, trim_holds=tuple(found), remarks=(*health.remarks, *found))

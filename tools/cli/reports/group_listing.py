"""Native and Kafka consumer groups with their lag, for `corfu group` and the console."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from corfu.admin.group_client import GroupClient, no_such_group
from corfu.admin.group_starts import PassedStart
from corfu.admin.record_lag import NOT_COUNTED, lag_fields
from corfu.backlog.statistics import RecordLag
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.messages import NO_MEMBER, GroupIs, GroupSummary, MemberId, name_problem
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.tables import counted
from corfu.types import Offset

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot, KafkaGroupStatus

NATIVE, KAFKA = "native", "kafka"

_KAFKA_WAIT_S = 10.0
"""Longest wait for the gateway state, which is replayed from the log since its last checkpoint."""

_KAFKA_RETRY_S = 0.2


@dataclass(frozen=True, slots=True)
class GroupListing:
    """The groups of both kinds. `gateways` is None if no gateway has ever run."""

    native: Sequence[GroupSummary]
    trim_mark: Offset
    gateways: GatewaySnapshot | None
    passed: Mapping[str, PassedStart] = field(default_factory=dict)
    """The native groups whose unread records a stream has deleted."""
    lags: Mapping[str, RecordLag] = field(default_factory=dict)
    """The lag in records of the native groups that were counted."""

    @property
    def kafka(self) -> Sequence[KafkaGroupStatus]:
        """The Kafka groups; empty if they are unknown."""
        return () if self.gateways is None else self.gateways.groups

    @property
    def problem(self) -> str:
        """The reason why the Kafka groups are missing, or ""."""
        reason = "" if self.gateways is None else self.gateways.problem
        return reason and f"Kafka groups are not listed: {reason}"

    def kafka_group(self, name: str) -> KafkaGroupStatus | None:
        """Return the Kafka group with this name, if it is known."""
        return next((each for each in self.kafka if each.name == name), None)

    def as_json(self) -> list[dict[str, Any]]:
        """Return the summaries of all groups as JSON values, sorted by name."""
        native = [
            summary_json(each, self.trim_mark, self.passed)
            | lag_fields(self.lags.get(each.name, NOT_COUNTED))
            for each in self.native
        ]
        return sorted([*native, *map(kafka_summary_json, self.kafka)], key=lambda x: x["name"])


async def list_groups(log: LogClient, kind: str | None = None) -> GroupListing:
    """Fetch the groups of one kind, or of both. Raises the errors of the directory."""
    client = GroupClient(log)
    native = [] if kind == KAFKA else await client.all()
    gateways = None if kind == NATIVE else await _gateways(log)
    return GroupListing(native, client.trim_mark, gateways, await client.passed_starts(native))


async def find_group(
    log: LogClient, name: str, kind: str | None = None
) -> GroupIs | KafkaGroupStatus:
    """Fetch one group. If both kinds have the name and `kind` is None, return the native one.

    Raises:
        AdminError: There is no such group.
        CommandError: The Kafka groups are unknown.
    """
    client = GroupClient(log)
    if kind != KAFKA and name_problem(name, "group") is None and (info := await client.find(name)):
        return info
    listing = await list_groups(log, kind)
    if group := listing.kafka_group(name):
        return group
    if listing.problem:
        raise CommandError(f"cannot find group {name!r}. {listing.problem}", Status.UNAVAILABLE)
    if kind != KAFKA and listing.gateways is None:
        checked_name(name, "group")
    raise no_such_group(name, [each["name"] for each in listing.as_json()])


async def _gateways(log: LogClient) -> GatewaySnapshot | None:
    now, timeout_s = log.endpoint.now, log.settings.timeout_s
    if not await log.directory.has_gateways(now() + timeout_s):
        return None
    from corfu.gateway.kafka.broker.monitor import GatewayMonitor

    monitor, deadline = GatewayMonitor(log), now() + min(timeout_s, _KAFKA_WAIT_S)
    try:
        while True:
            snapshot = await monitor.poll(deadline - now())
            if not snapshot.problem or now() + 2 * _KAFKA_RETRY_S >= deadline:
                return snapshot
            await log.endpoint.sleep(_KAFKA_RETRY_S)
    finally:
        await monitor.close()


def summary_json(
    summary: GroupSummary, trim_mark: Offset, passed: Mapping[str, PassedStart]
) -> dict[str, Any]:
    """Return a native group's summary as JSON values."""
    return {
        "name": summary.name,
        "kind": NATIVE,
        "id": summary.group,
        "streams": list(summary.streams),
        "member_count": summary.members,
        "run_count": summary.ranges,
        **position_fields(summary.cursor, "cursor"),
        "lag_offsets": summary.lag_offsets,
        "lag_s": summary.lag_ms / 1000,
        "in_hand_s": summary.in_progress_ms / 1000,
        "trimmed": summary.cursor.offset < trim_mark or summary.name in passed,
    }


def _member_id(member: MemberId) -> str | None:
    return None if member == NO_MEMBER else f"{member:016x}"


def group_json(info: GroupIs, passed: Mapping[str, PassedStart]) -> dict[str, Any]:
    """Return a native group with its members and slot ranges."""
    members = [
        {
            "id": _member_id(each.member),
            "name": each.label,
            "stretch": each.target._asdict(),
            "silent_s": each.silent_ms / 1000,
            "in_hand": [
                {"slot": slot, **position_fields(position), "for_s": for_ms / 1000}
                for slot, position, for_ms in each.in_progress
            ],
        }
        for each in info.members
    ]
    runs = [
        {
            **each.slots._asdict(),
            **position_fields(each.slots.cursor, "cursor"),
            "member": _member_id(each.member),
            "lag_offsets": each.lag_offsets,
            "lag_s": each.lag_ms / 1000,
        }
        for each in info.ranges
    ]
    summary = summary_json(info.summary, info.trim_mark, passed)
    return {**summary, "tail": info.tail, "members": members, "runs": runs}


def kafka_summary_json(group: KafkaGroupStatus) -> dict[str, Any]:
    """Return a Kafka group's summary. Fields that only native groups have are null."""
    return {
        "name": group.name,
        "kind": KAFKA,
        **dict.fromkeys(("id", "run_count", "lag_s", "in_hand_s", "trimmed")),
        **position_fields(None, "cursor"),
        "streams": sorted({topic for topic, _ in group.lag or _partition_owners(group)}),
        "member_count": len(group.members),
        "lag_offsets": sum(group.lag.values()) if group.lag else None,
        "lag_records": None,
        "count_problem": None,
        "state": group.state,
        "protocol": group.kind,
    }


def kafka_group_json(group: KafkaGroupStatus) -> dict[str, Any]:
    """Return a Kafka group with its members and partitions. Offsets are null without a commit."""
    members = [
        {"id": each.id, "name": each.client, "host": each.host, "instance": each.instance}
        for each in group.members
    ]
    owners = _partition_owners(group)
    partitions = []
    for key in sorted({*group.offsets, *owners}):
        committed, end = group.offsets.get(key, (None, None))
        offsets = {"committed": committed, "end": end, "lag_offsets": group.lag.get(key)}
        partitions.append(
            {"topic": key[0], "partition": key[1], "member": owners.get(key), **offsets}
        )
    return {**kafka_summary_json(group), "members": members, "partitions": partitions}


def _partition_owners(group: KafkaGroupStatus) -> dict[tuple[str, int], str]:
    """Return the id of the member that each topic partition is assigned to."""
    from corfu.gateway.kafka.rebalance.classic_encoding import read_assignment
    from corfu.gateway.kafka.state.errors import RefusedError
    from corfu.gateway.kafka.state.groups import CONSUMER

    owners: dict[tuple[str, int], str] = {}
    for member in group.members:
        assigned: dict[str, Sequence[int]] = {
            name: member.given[id_]
            for id_, name in group.topic_names.items()
            if id_ in member.given
        }
        if group.kind == "classic" and group.protocol_type == CONSUMER:
            # Classic assignments are opaque to the coordinator, and a client may use any format.
            with suppress(RefusedError):
                assigned.update(read_assignment(member.assignment)[0])
        owners |= {(topic, n): member.id for topic, numbers in assigned.items() for n in numbers}
    return owners


def kafka_lag_text(lag: int | None) -> str:
    """Format the `lag_offsets` of a Kafka group's summary."""
    return "no commits" if lag is None else counted(lag, "offset") if lag else "none"

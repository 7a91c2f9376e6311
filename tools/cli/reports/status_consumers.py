"""The queues and groups that hold back space, for `corfu status`."""

from __future__ import annotations

from corfu.health.summary import Health
from corfu.messages import (
    CONSUMER_HOLDS_COUNTER,
    QUEUE_GROUP_SUFFIX,
    ConsumerHold,
    ConsumerHoldsAre,
    GetConsumerHolds,
)
from corfu.text.commands import command_text
from corfu.text.display import duration_text
from corfu.tools.cli.clients.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.tools.cli.common.tables import counted


async def read_consumer_holds(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[str, ...]:
    """Return a remark for each of the oldest holds. A delayed job is no fault of the cluster."""
    if (leader := leader_with(health, counts, CONSUMER_HOLDS_COUNTER)) is None:
        return ()
    reply = await client.ask(leader, GetConsumerHolds(client.new_request()), SERVER_TIMEOUT_S)
    remarks = ["the consumers that hold back retention could not be read"]
    if isinstance(reply, ConsumerHoldsAre):
        remarks = list(map(hold_text, reply.holds))
        if more := reply.total - len(remarks):
            remarks.append(f"retention also waits for {counted(more, 'other consumer')}")
    return tuple(remarks)


def hold_text(hold: ConsumerHold) -> str:
    """Describe a hold, and how to end it."""
    name = hold.group.removesuffix(QUEUE_GROUP_SUFFIX)
    kind, item, member = (
        ("group", "record", "member") if name == hold.group else ("queue", "job", "worker")
    )
    held = f"stream {hold.stream}" if hold.stream else "the log"
    idle = "" if hold.has_members else f", and it has no {member}"
    return (
        f"{kind} {name} holds back the retention of {held} from offset {hold.offset:,} on: its "
        f"oldest unfinished {item} is {duration_text(hold.age_s)} old{idle} "
        f"(see {command_text(f'corfu {kind} show', name)})"
    )

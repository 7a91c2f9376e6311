"""The holds that follow from a policy, and the descriptions of all holds. No I/O.

A cluster's leader and an embedded log share these (rule `holds-limit-deletions`).
"""

from __future__ import annotations

from typing import assert_never

from corfu.messages import Hold, HoldKind, StreamPolicy
from corfu.text.commands import command_text
from corfu.text.display import duration_text
from corfu.text.escaping import escape_name
from corfu.types import Offset

from .trim_holds import HELD_BACK

PERMANENT_KINDS = frozenset({HoldKind.TABLE, HoldKind.FOREVER, HoldKind.COMPACTED})
"""The holds that no consumer's progress ends."""

CONSUMER_KINDS = frozenset(HoldKind) - PERMANENT_KINDS
"""The holds that may keep a retention from deleting what is due."""

OWN_POLICY_KINDS = frozenset({HoldKind.FOREVER, HoldKind.COMPACTED})
"""The holds that do not refuse the deletion of their whole stream."""


def policy_hold(policy: StreamPolicy) -> HoldKind | None:
    """Return how a policy holds its stream's records against trims; None if it does not."""
    if policy.compacts:
        return HoldKind.COMPACTED
    has_limit = policy.inherits or policy.time_s or policy.size_bytes or policy.deletes_finished
    return None if has_limit else HoldKind.FOREVER


def hold_text(hold: Hold) -> str:
    """Describe a hold, and how to end it."""
    name, stream = escape_name(hold.holder), hold.stream_name
    age = f" ({duration_text(hold.age_s)} old)" if hold.age_s else ""
    held = f"holds stream {stream} from offset {hold.offset:,} on{age}"
    match hold.kind:
        case HoldKind.TABLE:
            return f"table {stream} keeps its rows"
        case HoldKind.FOREVER:
            return f"stream {stream} is kept forever"
        case HoldKind.COMPACTED:
            return f"stream {stream} is compacted, and keeps the last record of each key"
        case HoldKind.QUEUE:
            remedy = "let its workers" if hold.is_active else "start a worker to"
            show = command_text("corfu queue show", name)
            return f"queue {name} {held}: {remedy} finish the jobs, or drop it (see {show})"
        case HoldKind.GROUP:
            remedy = "let its members" if hold.is_active else "start a member to"
            show = command_text("corfu group show", name)
            return f"group {name} {held}: {remedy} catch up, or drop it (see {show})"
        case HoldKind.MIRROR:
            remedy = f"start it, or end its hold with corfu retention release --mirror {name}"
            return f"mirror {name} {held}: {'let it catch up' if hold.is_active else remedy}"
        case HoldKind.SUBSCRIPTION:
            return (
                f"the Pulsar subscription {name} {held}: acknowledge its messages, or delete it. "
                f"Without a Pulsar gateway, run corfu retention release --stream {stream}"
            )
        case HoldKind.UNKNOWN_SUBSCRIPTIONS:
            return (
                f"a Pulsar topic whose subscriptions are not known yet {held}: run corfu "
                "sequencer upgrade if you have not, and then corfu archive run"
            )
        case _:
            assert_never(hold.kind)


def held_text(hold: Hold, reached: Offset, end: Offset, problem: str | None = None) -> str:
    """Return the refusal of a trim up to `end`. `problem` is why no archive can keep the hold."""
    because = f". The trim cannot skip those records, because {problem}" if problem else ""
    return (
        f"{HELD_BACK} {reached:,}, short of {end:,}: {hold_text(hold)}{because}. To delete them "
        "too, use --force, or force=True"
    )

"""Key status as text and JSON, for `corfu status`, `corfu key ls` and the console. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.addresses import is_loopback
from corfu.keys import cluster_key_of, role_of, show_key_name
from corfu.messages.keys import KeysAre, ListedKey, Presence, ServerKeys
from corfu.text.display import duration_text
from corfu.tools.cli.common.tables import counted, first_names

_NAMED_MAX = 8
_OPEN_WARNING = "whoever reaches this cluster can read and delete it"


def has_keys(found: KeysAre) -> bool:
    """Return True if any server has a cluster key."""
    return any(each.cluster_keys for each in found.servers)


def key_lines(found: KeysAre) -> list[str]:
    """Describe the progress of a key rollout or rotation, and the next step."""
    if not has_keys(found):
        if all(is_loopback(each.address) for each in found.servers):
            return ["none"]
        return [f"none, {_OPEN_WARNING}: corfu key init"]
    lacking = [each for each in found.servers if not each.cluster_keys]
    if lacking and found.current is None and not found.required:
        return [_rollout_text(found, lacking, "no key")]
    return [_required(found) if found.required else _open(found), *_rotation(found)]


def _open(found: KeysAre) -> str:
    lately = f"since {ago_text(found.watched_s)}"
    if not found.keyless:
        return f"open, {_OPEN_WARNING}; no program without a key {lately}: corfu key require"
    hosts = [f"{each.address.host} ({ago_text(each.ago_s)})" for each in found.keyless]
    return (
        f"open, {_OPEN_WARNING}; corfu key require would lock out programs on "
        f"{counted(len(hosts), 'host')}: {first_names(hosts, _NAMED_MAX)}. "
        "Give them keys: corfu key create"
    )


def _required(found: KeysAre) -> str:
    late = [
        each.server
        for each in found.servers
        if each.presence is not Presence.AWAY and not (each.required or each.is_archiver)
    ]
    if late:
        names = first_names(late, _NAMED_MAX)
        return f"required, but not yet by {names}: if that lasts, read the leader's log"
    return "required"


def _rotation(found: KeysAre) -> list[str]:
    """Describe the remaining steps of a rotation, while servers have several cluster keys."""
    files = sorted((each.cluster_keys for each in found.servers), key=len, reverse=True)
    ids = [id_ for id_ in dict.fromkeys(sum(files, ())) if id_ not in found.retired]
    if len(ids) < 2:
        return []
    older = {
        id_ for file in files if found.current in file for id_ in file[: file.index(found.current)]
    }
    lines = []
    for id_ in sorted(ids, key=lambda each: each in older):
        lacking = [each for each in found.servers if id_ not in each.cluster_keys]
        if id_ in older:
            lines.append(
                f"the old cluster key {id_.hex()} still counts: replace the keys that corfu key ls "
                f"marks as old, then corfu key revoke {id_.hex()}"
            )
        elif lacking and (id_ != found.current or older.intersection(ids)):
            lines.append(f"cluster key {id_.hex()} is {_rollout_text(found, lacking, 'not yet')}")
    return lines


def _rollout_text(found: KeysAre, lacking: Sequence[ServerKeys], lack: str) -> str:
    """Describe how many servers have a cluster key, and why the others lack it."""
    reasons = {
        Presence.ANSWERS: lack,
        Presence.OLD_VERSION: "upgrade first",
        Presence.AWAY: "no answer",
    }
    who = "; ".join(
        f"{reason}: {first_names(names, _NAMED_MAX)}"
        for presence, reason in reasons.items()
        if (names := [each.server for each in lacking if each.presence is presence])
    )
    total = len(found.servers)
    return (
        f"on {total - len(lacking)} of {total} servers ({who}): "
        "copy cluster.key there, and restart them one by one"
    )


def ago_text(seconds: int) -> str:
    """Format an elapsed time, such as `3 s ago`."""
    return f"{seconds} s ago" if seconds < 60 else f"{duration_text(seconds)} ago"


def key_state(key: ListedKey, found: KeysAre) -> str:
    """Return "valid", "revoked", or "old" for a key issued under an older cluster key."""
    if key.revoked or cluster_key_of(key.name) in found.retired:
        return "revoked"
    return "valid" if found.current in (None, cluster_key_of(key.name)) else "old"


def keys_json(found: KeysAre) -> dict[str, object]:
    """Return a cluster's key status as JSON values."""
    return {
        "required": found.required,
        "summary": key_lines(found),
        "cluster_key": None if found.current is None else found.current.hex(),
        "revoked_cluster_keys": [id_.hex() for id_ in found.retired],
        "servers": [
            {
                "name": each.server,
                "address": str(each.address),
                "state": each.presence.name.lower(),
                "cluster_keys": [id_.hex() for id_ in each.cluster_keys],
                "required": each.required,
            }
            for each in found.servers
        ],
        "without_key": [{"host": each.address.host, "ago_s": each.ago_s} for each in found.keyless],
        "watched_s": found.watched_s,
    }


def listed_json(found: KeysAre) -> list[dict[str, object]]:
    """Return the issued access keys as JSON values. The result contains no secrets."""
    return [
        {
            "name": each.label,
            "role": str(role_of(each.name)),
            "state": key_state(each, found),
            "id": show_key_name(each.name),
            "made_by": each.maker or None,
            "heard_ago_s": None if each.last_use is None else each.last_use.ago_s,
            "heard_from": None if each.last_use is None else each.last_use.address.host,
        }
        for each in found.keys
    ]

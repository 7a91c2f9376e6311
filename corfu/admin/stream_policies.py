"""Operations on a stream of a cluster with an archive: retain, trim and delete."""

from __future__ import annotations

from corfu.client.archive.client import NO_ARCHIVER, ArchiveClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import PolicyOwner, StreamChange, StreamPolicy, StreamState, TopicPolicy
from corfu.refusals import PolicyChangedError
from corfu.types import Offset, StreamId


async def set_policy(
    archive: ArchiveClient, stream: StreamId, policy: StreamPolicy, deadline: float
) -> None:
    """Give a stream its own policy. The default policy returns it to the log's retention."""
    old = await archive.state_of(stream, deadline)
    owner = PolicyOwner.NOBODY if policy == StreamPolicy() else PolicyOwner.ADMIN
    if owner is PolicyOwner.NOBODY and old.owner is PolicyOwner.GATEWAY:
        owner = old.owner
    if owner is PolicyOwner.NOBODY and old.owner is not owner and archive.is_topic(stream):
        raise UsageError(
            "the stream is a Kafka topic, whose configs may ask to keep more than the log does: "
            "use `corfu retention off --stream`, which respects them"
        )
    await archive.change_stream(StreamChange(stream, old.version, owner, policy), deadline)


async def set_gateway_policy(
    archive: ArchiveClient, old: StreamState, policy: StreamPolicy, deadline: float
) -> StreamState:
    """Replace a stream's policy on behalf of a Kinesis or Pulsar client. Return its new state.

    The gateway mark suffices for a time limit on a stream with `PolicyOwner.GATEWAY`. Any other
    change needs an admin's key.
    """
    owner = PolicyOwner.GATEWAY if old.owner is PolicyOwner.NOBODY else old.owner
    is_time_limit = policy == StreamPolicy(policy.inherits, policy.time_s)
    as_admin = old.owner is not PolicyOwner.GATEWAY or not is_time_limit
    change = StreamChange(old.stream, old.version, owner, policy)
    return await archive.change_stream(change, deadline, as_admin=as_admin)


async def discard_idle_policy(archive: ArchiveClient, stream: StreamId, deadline: float) -> bool:
    """Remove a policy that a gateway without the mark cannot update. That needs an idle archive."""
    if await archive.is_on():
        return False
    request = TopicPolicy(stream, 0, StreamPolicy(), protects_only=True)
    (state,) = await archive.set_topic_policies([request], deadline)
    return state.owner is PolicyOwner.NOBODY


async def store_deletion(
    archive: ArchiveClient,
    stream: StreamId,
    start: Offset,
    deadline: float,
    *,
    hides: bool,
    as_admin: bool = True,
) -> StreamState:
    """Raise a stream's start, and return its new state. The units may still have the records.

    With `hides`, also hide its name and reset its policy, unless it is a Kafka topic. The log's
    retention might then delete later records that the topic's configs ask to keep.
    """
    old = await archive.state_of(stream, deadline)
    owner, policy = old.owner, old.policy
    if hides and owner is PolicyOwner.ADMIN and not archive.is_topic(stream):
        owner, policy = PolicyOwner.NOBODY, StreamPolicy()
    elif hides and owner is PolicyOwner.GATEWAY:
        policy = StreamPolicy()
    change = StreamChange(stream, old.version, owner, policy, start, hides)
    return await archive.change_stream(change, deadline, as_admin=as_admin)


async def delete_below(
    archive: ArchiveClient, stream: StreamId, start: Offset, deadline: float, *, hides: bool
) -> Offset:
    """Delete a stream's records below `start`, as `store_deletion` does, and return its new start.

    Units cannot delete by stream, so this returns once they have evicted those offsets.
    """
    new = None
    while new is None:
        try:
            new = await store_deletion(archive, stream, start, deadline, hides=hides)
        except PolicyChangedError as error:
            # A trim keeps the policy, so its order among concurrent changes does not matter.
            if hides:
                raise
            if archive.cluster.endpoint.now() >= deadline:
                raise UnavailableError(f"the stream was not trimmed in time: {error}") from error
    try:
        if await archive.wait_for(lambda status: status.trim_mark >= start, deadline):
            return new.start
        problems = [each.problem for each in archive.archivers if each.problem]
        why = problems[0] if problems else "see `corfu archive show`"
        why = why if archive.archivers else NO_ARCHIVER
    except UnavailableError as error:
        why = str(error)
    raise UnavailableError(
        f"the deletion is stored, and takes effect once the offsets below {start} are archived and "
        f"evicted from the units: {why}",
        "unknown",
    )

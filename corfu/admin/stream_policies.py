"""Changes of the policy of a stream, in a cluster with an archive."""

from __future__ import annotations

from corfu.client.archive.client import ArchiveClient
from corfu.errors import UsageError
from corfu.messages import PolicyOwner, StreamChange, StreamPolicy, StreamState, TopicPolicy
from corfu.types import StreamId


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
    await apply_policy(archive, old, owner, policy, deadline)


async def apply_policy(
    archive: ArchiveClient,
    old: StreamState,
    owner: PolicyOwner,
    policy: StreamPolicy,
    deadline: float,
) -> None:
    """Replace the policy `old`. Raises UsageError if it has changed since it was read."""
    # Deletions raise the version too, as does the archiver when it applies a topic's size limit.
    now = await archive.state_of(old.stream, deadline)
    version = now.version if (now.owner, now.policy) == (old.owner, old.policy) else old.version
    await archive.change_stream(StreamChange(old.stream, version, owner, policy), deadline)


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

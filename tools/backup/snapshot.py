"""Fetches the replicated state and the directory from the sequencer's leader."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import AccessError, UnavailableError
from corfu.formats import schema
from corfu.messages import (
    AgesAre,
    GetAges,
    GetImage,
    GetKeyStatus,
    GetState,
    GetStatus,
    ImagePart,
    KeysAre,
    Message,
    StateIs,
    StatusIs,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.sequencer.state.credentials import rules_of
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ReplicaState, decode_image
from corfu.types import Address

_ASK_S = 2.0
_POLL_S = 0.25

_Reply = TypeVar("_Reply", bound=Message)


class Snapshot(NamedTuple):
    """The replicated state and the directory as of one Paxos slot."""

    state: ReplicaState
    directory: Directory


async def fetch_snapshot(log: LogClient, timeout_s: float) -> Snapshot:
    """Return a snapshot with every change that was acknowledged before this call.

    Raises:
        AccessError: The client's key is not an admin's.
        UnavailableError: No leader has answered in time.
    """
    deadline = log.endpoint.now() + timeout_s
    while True:
        try:
            return await _fetch_from_leader(log, deadline)
        except UnavailableError:
            # The leader may have failed meanwhile, and the next attempt finds its successor.
            if log.endpoint.now() >= deadline:
                raise
            await log.endpoint.sleep(_POLL_S)


async def _fetch_from_leader(log: LogClient, deadline: float) -> Snapshot:
    endpoint = log.endpoint
    await log.tail(timeout=max(deadline - endpoint.now(), _POLL_S))
    if (leader := log.internals.backend.cluster.leader) is None:
        raise UnavailableError("get the directory: the leader has just changed")
    applied = (await _ask(log, leader, GetStatus(endpoint.new_request()), StatusIs)).applied
    # A replica keeps offering an older image for as long as somebody may be downloading it.
    while (
        offer := await _ask(log, leader, GetState(endpoint.new_request()), StateIs)
    ).slot < applied:
        if endpoint.now() >= deadline + _ASK_S:
            raise UnavailableError(f"get the directory: {leader} is busy sending an older copy")
        await endpoint.sleep(_POLL_S)
    if offer.state:
        return Snapshot(schema.unpack(ReplicaState, offer.state), Directory())
    image = bytearray()
    while True:
        request = GetImage(endpoint.new_request(), offer.slot, len(image))
        part = await _ask(log, leader, request, ImagePart)
        image += part.data
        if not part.data or len(image) >= part.total:
            return Snapshot(*decode_image(bytes(image))[1:])


async def fetch_cluster_ms(log: LogClient) -> int | None:
    """Return the cluster clock; None if the leader does not reply."""
    ages = await _ask_leader(log, GetAges(log.endpoint.new_request()), AgesAre)
    return None if ages is None else ages.now_ms


async def fetch_requires_keys(log: LogClient, directory: Directory) -> bool | None:
    """Return True if the cluster requires keys; None if the leader does not report that."""
    if (rules := rules_of(directory)) is not None:
        return rules.required
    # A cluster that was formatted with keys may have no rules in its directory yet.
    status = await _ask_leader(log, GetKeyStatus(log.endpoint.new_request()), KeysAre)
    return None if status is None else status.required


async def _ask_leader(log: LogClient, message: Message, kind: type[_Reply]) -> _Reply | None:
    leader = log.internals.backend.cluster.leader
    try:
        return None if leader is None else await _ask(log, leader, message, kind)
    except UnavailableError:
        return None


async def _ask(log: LogClient, replica: Address, message: Message, kind: type[_Reply]) -> _Reply:
    try:
        reply = await log.endpoint.ask(replica, message, _ASK_S)
    except DeniedError as error:
        raise AccessError(f"get the directory: {error}") from error
    except UnansweredError as error:
        raise UnavailableError(f"get the directory: {replica} did not answer") from error
    if not isinstance(reply, kind):
        raise UnavailableError(f"get the directory: {replica} answered {type(reply).__name__}")
    return reply

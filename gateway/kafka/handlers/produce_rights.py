"""The rights that a tenant needs to write a batch."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.rights import Operation, ResourceType
from corfu.formats.batches import BATCH_HEAD_BYTES, is_transactional, sequence_fields
from corfu.gateway.kafka.messages import ProduceRequest
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState


def authorize_batch(
    allows: Callable[[Operation, ResourceType, str], bool],
    state: GatewayState,
    request: ProduceRequest,
    topic: str,
    batch: memoryview | None,
) -> Code:
    """Return NONE if a tenant may write an unvalidated batch to a topic, or else an error code."""
    is_in_transaction = (
        batch is not None and len(batch) >= BATCH_HEAD_BYTES and is_transactional(batch)
    )
    name = request.transactional_id or ""
    if is_in_transaction and not allows(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, name):
        return Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    if not allows(Operation.WRITE, ResourceType.TOPIC, topic):
        return Code.TOPIC_AUTHORIZATION_FAILED
    if batch is not None and is_in_transaction:
        # The producer id, not the request's id, decides which transaction the batch joins. An
        # unknown id is refused too, because it may be issued before the batch is appended.
        fields = sequence_fields(batch)
        owner = None if fields is None else state.transactions.names.get(fields[0])
        if owner is None or not allows(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, owner):
            return Code.INVALID_PRODUCER_ID_MAPPING
    return Code.NONE

"""Answers to the metadata requests from which Java consumers choose their retry topics.

A consumer with `enableRetry` asks whether `SUBSCRIPTION-RETRY` and `SUBSCRIPTION-DLQ` exist, which
all topics of a namespace would share. For each that is missing, it uses `TOPIC-SUBSCRIPTION-...`.
"""

from __future__ import annotations

from corfu.cluster.rights import Operation
from corfu.gateway.pulsar.authentication import PulsarCaller
from corfu.gateway.pulsar.protocol.names import TopicName
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.catalog import topic_not_found

_RETRY, _DEAD_LETTERS = "-RETRY", "-DLQ"


def hide_denied_retry_topic(caller: PulsarCaller, name: TopicName) -> None:
    """Raise TopicNotFound for a retry or dead-letter topic that a client may not describe.

    After a denial, a tenant could not subscribe, although it needs only topics of its own.
    """
    is_denied = caller.is_valid and not caller.allows(Operation.DESCRIBE, name.stream)
    if is_denied and name.local.endswith((_RETRY, _DEAD_LETTERS)):
        raise topic_not_found(name)


async def keeps_dead_letter_topic(
    service: PulsarService, caller: PulsarCaller, name: TopicName
) -> bool:
    """Return True if a missing dead-letter topic belongs to a retry topic that a tenant uses.

    Only the first dead letter creates that topic. A tenant that reads another tenant's topic may
    not create `TOPIC-SUBSCRIPTION-DLQ` instead, so its last retries would never finish.
    """
    if not (caller.is_tenant and name.local.endswith(_DEAD_LETTERS)):
        return False
    retries = TopicName(name.namespace, name.local.removesuffix(_DEAD_LETTERS) + _RETRY)
    return (
        caller.allows(Operation.CREATE, name.stream)
        and caller.allows(Operation.READ, retries.stream)
        and await service.catalog.find(retries) is not None
    )

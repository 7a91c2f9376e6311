"""Deletion of the topics of streams that were deleted through another interface.

Every stream has a topic. Those of deleted streams would use up the limit of partitions, and accept
records after their streams are removed (rule `deleted-id-expires`).
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.client.directory.deleted_streams import check_unused, restore_name
from corfu.formats.generations import GENERATION_STEP
from corfu.gateway.core.tasks import run_periodically
from corfu.gateway.kafka.state.commands import DeleteTopic
from corfu.messages import DELETED_STREAMS_KEPT

from .checkpoints import request_deadline
from .topics import StateWriter

_INTERVAL_S = 5.0


async def run_topic_expiry(broker: StateWriter, is_responsible: Callable[[], bool]) -> None:
    """Expire topics whenever this gateway `is_responsible`. Never returns."""

    async def expire() -> None:
        if broker.log.directory.expects_removals and is_responsible():
            await _expire_topics(broker)

    await run_periodically(broker.log, _INTERVAL_S, expire, "free the names of deleted topics")


async def _expire_topics(broker: StateWriter) -> None:
    """Delete the topics of all but the latest deleted streams, if the cluster has very many."""
    log = broker.log
    await log.directory.learn_new_streams(request_deadline(log))
    if not log.directory.expects_removals:
        return
    await _delete_topics_of_removed_streams(broker)
    for state in await broker.registry.deleted_streams.oldest(DELETED_STREAMS_KEPT // 10):
        topic = broker.state.topic_of(state.stream)
        if topic is None:
            continue
        if topic.generation >= GENERATION_STEP:
            # A Kafka client has created the topic, so it stays until a Kafka client deletes it.
            await restore_name(log, topic.name)
        elif await check_unused(log, topic.name, state):
            await broker.write(DeleteTopic(topic.generation))


async def _delete_topics_of_removed_streams(broker: StateWriter) -> None:
    """Delete the topics whose streams were removed while no gateway ran."""
    directory = broker.log.directory
    writable = (each for each in broker.state.topics.values() if not each.is_read_only)
    if topics := [each for each in writable if directory.known.get(each.name) != each.stream]:
        await directory.refresh_shapes(request_deadline(broker.log), [e.name for e in topics])
    for topic in [each for each in topics if directory.known.get(each.name) != each.stream]:
        await broker.write(DeleteTopic(topic.generation))

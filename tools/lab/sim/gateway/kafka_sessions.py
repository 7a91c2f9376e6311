"""A simulated consumer with a fetch session, which checks that no change is omitted."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.checks.invariants import RuleBroken

from .kafka_clients import PARTITIONS, TOPIC, Client
from .kafka_hosts import GatewayHost, SimConnection

_TIMEOUT_S = 10.0
_REQUESTS_PER_CONNECTION = 20


class SessionClient:
    """The client's side of a fetch session for one topic, as in Java's `FetchSessionHandler`.

    Attributes:
        known: The latest response for each partition.
    """

    def __init__(self, connection: SimConnection, topic: m.TopicReference, version: int) -> None:
        self.connection, self.topic, self.version = connection, topic, version
        self.id = self.epoch = 0
        self.known: dict[int, m.FetchResponse.Partition] = {}
        self._sent: dict[int, int] = {}

    async def fetch(
        self, offsets: Mapping[int, int], **fields: Any
    ) -> dict[int, m.FetchResponse.Partition]:
        """Fetch from these offsets, and return the partitions that the response lists."""
        kind, sent = m.FetchRequest, self._sent if self.id else {}
        changed = [
            kind.Partition(number, fetch_offset=offset, partition_max_bytes=1 << 20)
            for number, offset in offsets.items()
            if sent.get(number) != offset
        ]
        topic, removed = kind.Topic.of(self.topic, changed), [n for n in sent if n not in offsets]
        request = kind(min_bytes=1, session_id=self.id, session_epoch=self.epoch, **fields)
        if changed:
            request.topics = [topic]
        if removed:
            forgotten = kind.ForgottenTopic(topic.topic, removed, topic.topic_id)
            request.forgotten_topics_data = [forgotten]
        response = await self.connection.ask(request, self.version)
        listed = {p.partition_index: p for each in response.responses for p in each.partitions}
        if response.error_code or not offsets.keys() - sent <= listed.keys() <= offsets.keys():
            raise RuleBroken(f"answer: {request} gets {response}")
        self.id, self.epoch = response.session_id, self.epoch + 1 if response.session_id else 0
        self._sent = dict(offsets)
        self.known |= listed
        return listed


async def consume_in_sessions(hosts: Sequence[GatewayHost], client: Client) -> None:
    """Fetch changing sets of partitions from random gateways, by topic name or id."""
    offsets, rng = dict.fromkeys(PARTITIONS, 0), client.rng
    while not client.ends:
        await asyncio.sleep(rng.uniform(0, 0.3))
        host, version = rng.choice(hosts), rng.randint(7, m.FetchRequest.versions[1])
        with suppress(ConnectionError, TimeoutError), closing(host.connect()) as connection:
            async with asyncio.timeout(_TIMEOUT_S):
                request = m.MetadataRequest([m.MetadataRequest.Topic(name=TOPIC)], False)
                (topic,) = (await connection.ask(request)).topics
                reference = TOPIC if version < m.FETCH_BY_ID_SINCE else topic.topic_id
                session = SessionClient(connection, reference, version)
                for _ in range(_REQUESTS_PER_CONNECTION):
                    if not client.ends:
                        await _fetch_and_check(client, host, session, offsets)
                        await asyncio.sleep(rng.uniform(0, 0.3))


async def _fetch_and_check(
    client: Client, host: GatewayHost, session: SessionClient, offsets: dict[int, int]
) -> None:
    """Check that a session knows at least as much as an earlier full request to its gateway."""
    wanted = {n: offset for n, offset in offsets.items() if client.rng.random() < 0.9}
    with closing(host.connect()) as connection:
        earlier = await SessionClient(connection, session.topic, session.version).fetch(wanted)
    listed = await session.fetch(wanted, max_wait_ms=client.rng.choice((0, 50, 300)))
    for number, offset in wanted.items():
        known, end = session.known[number], earlier[number].high_watermark
        is_current = number in listed if known.error_code else known.high_watermark >= end
        client.observed.expect(is_current, f"end: a fetch session has {known}, not the end {end}")
        if known.error_code is Code.OFFSET_OUT_OF_RANGE:
            offsets[number] = client.observed.ends[number]
        elif number in listed:
            _, offsets[number] = client.check_fetched(known, offset)

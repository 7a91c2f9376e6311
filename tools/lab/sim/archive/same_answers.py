"""Checks that an eviction changes none of Kafka's answers (rule `same-answers`)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.gateway.kafka_clients import (
    EARLIEST,
    PARTITIONS,
    Client,
    RetriableError,
    batches_of,
    is_marker,
    retry,
)

_PAUSE_S_MAX = 0.5
_REPEATED_OFFSETS_MAX = 10

_Partition = tuple[str, int]


class FetchedBatch(NamedTuple):
    """A batch or marker, and whether its response lists its transaction as aborted."""

    offset: int
    end: int
    data: bytes
    is_aborted: bool


def fetched_batches(response: m.FetchResponse.Partition) -> Iterator[FetchedBatch]:
    """Yield the batches of a response. They do not depend on where responses begin and end."""
    aborted = {(e.first_offset, e.producer_id) for e in response.aborted_transactions or ()}
    for first, end, batch in batches_of(b"".join(response.records)):
        producer = int.from_bytes(batch[43:51])
        begun = {each for each in aborted if each[0] < end and each[1] == producer}
        yield FetchedBatch(first, end, batch, bool(begun))
        if is_marker(batch):
            aborted -= begun


class AnswerComparison:
    """Repeats the fetches and searches by time of topics that are never compacted."""

    def __init__(self, topics: Sequence[str]) -> None:
        self._ends = {(topic, number): 0 for topic in topics for number in PARTITIONS}
        self._newest_ms = dict.fromkeys(self._ends, 0)
        self._batches: dict[tuple[_Partition, int, int], FetchedBatch] = {}
        """The first answer for each partition, isolation level and offset."""
        self._searches: defaultdict[_Partition, dict[int, tuple[int, int]]] = defaultdict(dict)
        """The offset and timestamp that each partition has last returned for each time."""
        self._differences: list[str] = []

    async def run(self, client: Client) -> None:
        """Read new offsets soon after they are written, and some earlier ones again."""
        rng = client.rng
        while not client.ends:
            await asyncio.sleep(rng.uniform(0, _PAUSE_S_MAX))
            partition = rng.choice(list(self._ends))
            offset = max(0, self._ends[partition] - rng.randrange(_REPEATED_OFFSETS_MAX))
            with suppress(RetriableError):
                await self._read(client, partition, rng.randrange(2), offset)
                await self._search(client, partition, self._newest_ms[partition])

    async def finish(self, client: Client) -> None:
        """Ask everything again after the last eviction. Call it only if no entry was lost."""
        for partition, level in sorted({question[:2] for question in self._batches}):
            await retry(partial(self._read, client, partition, level, 0))
        for partition, answers in self._searches.items():
            for time_ms in [time_ms for time_ms, answer in answers.items() if answer[0] >= 0]:
                await retry(partial(self._search, client, partition, time_ms))
        for partition in sorted(self._searches):
            await retry(partial(self._read_together, client, partition))
            await retry(partial(self._search_together, client, partition))
        if self._differences:
            raise RuleBroken(f"same-answers: {self._differences[0]}")

    async def _read(self, client: Client, partition: _Partition, level: int, offset: int) -> None:
        """Fetch from an offset to the partition's end."""
        kind, (topic, number) = m.FetchRequest, partition
        while True:
            size = client.rng.choice((500, 1 << 20, 1 << 20))
            asked = kind.Partition(number, fetch_offset=offset, partition_max_bytes=size)
            request = kind(isolation_level=level, topics=[kind.Topic(topic, [asked])])
            (found,) = await client.ask(
                partition, [request], lambda r: r.responses[0].partitions[0],
                allowed=[Code.OFFSET_OUT_OF_RANGE], wait_s=5,
            )  # fmt: skip
            if found.error_code:
                offset = await client.offset(number, EARLIEST, topic)
                continue
            for batch in fetched_batches(found):
                self._compare_batch(partition, level, offset, batch)
                offset = self._ends[partition] = batch.end
                time_ms = int.from_bytes(batch.data[35:43], signed=True)
                self._newest_ms[partition] = max(time_ms, self._newest_ms[partition])
            if offset >= (found.last_stable_offset if level else found.high_watermark):
                return

    async def _search(self, client: Client, partition: _Partition, time_ms: int) -> None:
        kind, (topic, number) = m.ListOffsetsRequest, partition
        request = kind(topics=[kind.Topic(topic, [kind.Partition(number, timestamp=time_ms)])])
        (found,) = await client.ask(
            partition, [request], lambda r: r.topics[0].partitions[0], wait_s=5
        )
        await self._compare_search(client, partition, time_ms, found)

    async def _read_together(self, client: Client, target: _Partition) -> None:
        """Repeat a fetch of every partition in one request, which the leader of `target` gets."""
        kind, rng, level = m.FetchRequest, client.rng, client.rng.randrange(2)
        questions = rng.sample(list(self._batches), len(self._batches))
        offsets = {partition: offset for partition, own, offset in questions if own == level}
        topics: defaultdict[str, list[m.FetchRequest.Partition]] = defaultdict(list)
        for (name, number), offset in offsets.items():
            size = rng.choice((500, 1 << 20))
            topics[name].append(
                kind.Partition(number, fetch_offset=offset, partition_max_bytes=size)
            )
        request = kind(isolation_level=level, topics=[kind.Topic(*e) for e in topics.items()])
        # Later versions identify topics by their ids.
        (response,) = await client.ask(target, [request], lambda r: r, wait_s=5, version=12)
        for topic in response.responses:
            for found in topic.partitions:
                offset = offsets[partition := (topic.topic, found.partition_index)]
                for batch in fetched_batches(found):
                    self._compare_batch(partition, level, offset, batch)
                    offset = batch.end

    async def _search_together(self, client: Client, target: _Partition) -> None:
        """Like `_read_together`, for searches by time."""
        kind = m.ListOffsetsRequest
        times = {each: client.rng.choice([0, *own]) for each, own in self._searches.items()}
        topics: defaultdict[str, list[m.ListOffsetsRequest.Partition]] = defaultdict(list)
        for (name, number), time_ms in times.items():
            topics[name].append(kind.Partition(number, timestamp=time_ms))
        answers: dict[_Partition, m.ListOffsetsResponse.Partition] = {}

        def own_answer(response: m.ListOffsetsResponse) -> m.ListOffsetsResponse.Partition:
            for topic in response.topics:
                answers.update({(topic.name, e.partition_index): e for e in topic.partitions})
            return answers[target]

        request = kind(topics=[kind.Topic(*each) for each in topics.items()])
        await client.ask(target, [request], own_answer, wait_s=5)
        for partition, found in answers.items():
            if not found.error_code:
                await self._compare_search(client, partition, times[partition], found)

    def _compare_batch(
        self, partition: _Partition, level: int, offset: int, batch: FetchedBatch
    ) -> None:
        before = self._batches.setdefault((partition, level, offset), batch)
        self._compare(f"a fetch of {partition} at {offset}", before, batch)

    async def _compare_search(
        self,
        client: Client,
        partition: _Partition,
        time_ms: int,
        found: m.ListOffsetsResponse.Partition,
    ) -> None:
        answer, (topic, number) = (found.offset, found.timestamp), partition
        before = self._searches[partition].get(time_ms, answer)
        # The earlier search may have found nothing, or a record that is now deleted.
        if before != answer and before[0] >= await client.offset(number, EARLIEST, topic):
            self._compare(f"a search of {partition} for {time_ms} ms", before, answer)
        self._searches[partition][time_ms] = answer

    def _compare(self, question: str, before: object, after: object) -> None:
        if before != after:
            self._differences.append(f"{question} returned {before}, and later {after}")

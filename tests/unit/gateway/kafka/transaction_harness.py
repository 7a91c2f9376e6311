"""A gateway state with one topic, driven entry by entry by the transaction tests and model."""

from __future__ import annotations

from corfu.formats.labels import BATCH_JOINS, BATCH_TRANSACTIONAL, BatchLabel
from corfu.formats.value import Value
from corfu.gateway.kafka.state.commands import (
    FENCED,
    CreateTopic,
    InitTransactionalId,
    apply_entry,
    decode_command,
    encode_command,
)
from corfu.gateway.kafka.state.model import GatewayState, ParsedEntry, slot_of_name
from corfu.gateway.kafka.state.partitions import ApplyContext, BatchExtent, MarkerExtent
from corfu.gateway.kafka.state.transactions import new_producer
from corfu.types import Position, State

TOPIC, NAME, GROUP = "orders", "billing-1", "billing"
TIMEOUT_MS = 60_000
STREAM = 7


class TransactionHarness:
    """Applies commands and batches `step` offsets apart. A record's timestamp identifies it."""

    SLOTS = (slot_of_name(NAME), slot_of_name(GROUP))

    def __init__(self, step=1):
        self.state, self.offset, self.step = GatewayState(), 0, step
        self.writers = [{} for _ in range(4)]
        self.make_topic()

    def at(self, time_ms=0):
        self.offset += self.step
        return ApplyContext(Position(self.offset, 0), time_ms)

    def write(self, command, slot=None, fence=0, time_ms=0):
        if slot is not None and self.state.is_fenced(slot, fence):
            return FENCED
        at = self.at(time_ms)
        result = decode_command(encode_command(command)).command.apply(self.state, at)
        # Even with a step of 0, no two producers may get their ids from one position.
        self.offset += new_producer(at).producer in self.state.transactions.names
        return result

    def make_topic(self, partitions=4):
        assert self.write(CreateTopic(TOPIC, self.state.next_generation(STREAM), partitions))

    def start(self, epoch=None):
        """Initialize the transactional id, optionally at `epoch`; return its identity."""
        by = self.write(InitTransactionalId(NAME, TIMEOUT_MS))
        if epoch is not None:
            by = self.state.transactions.transactors[NAME].identity = by._replace(epoch=epoch)
        return by

    def produce(
        self, by, partition=0, sequence=0, record=0, flags=BATCH_TRANSACTIONAL | BATCH_JOINS, **rest
    ):
        fields = {"stream": STREAM, "slot": 0, "topic": STREAM, "count": 1, "size": 70}
        label = BatchLabel(
            generation=self.state.topic(TOPIC).generation,
            partition=partition,
            fence=self.state.fences[0],
            newest_ms=record,
            sequence=sequence,
            flags=flags,
            **by._asdict(),
            **fields | rest,
        )
        value = Value(self.at().position.offset, State.DATA, (), 0, 0, None, b"")
        (result,) = apply_entry(self.state, ParsedEntry(value, 1, [label])).results
        if type(result) is int:
            self.writers[partition][result] = by.producer
        return result

    def committed(self, partition=0):
        """Return the records that a marker has committed, in the order of the markers."""
        found, waiting = [], {}
        for extent in self.state.topic(TOPIC).partitions[partition].extents():
            if isinstance(extent, BatchExtent):
                producer = self.writers[partition][extent.offset]
                waiting.setdefault(producer, []).append(extent.newest_ms)
            elif isinstance(extent, MarkerExtent):
                records = waiting.pop(extent.producer, [])
                found += records if extent.commits else []
        return found

    def offsets(self):
        """Return the group's committed offsets by partition."""
        group = self.state.groups.named.get(GROUP)
        topics = group.commits.values() if group else ()
        return {number: each.offset for topic in topics for number, each in topic.items()}

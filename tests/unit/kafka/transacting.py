"""A ledger with one topic, fed entry by entry: for the tests and the model of transactions."""

from __future__ import annotations

from corfu.client.chain_reader import Value
from corfu.gateway.state.commands import (
    FENCED,
    TakeId,
    TopicMade,
    apply_entry,
    decode_note,
    encode_note,
)
from corfu.gateway.state.model import Ledger, Opened, slot_of_name
from corfu.gateway.state.partitions import At, Marker, Produced
from corfu.gateway.state.transactions import new_producer
from corfu.labels import BATCH_JOINS, BATCH_TRANSACTIONAL, BatchLabel
from corfu.types import Position, State

TOPIC, NAME, GROUP = "orders", "billing-1", "billing"
TIMEOUT_MS = 60_000
STREAM = 7


class Journal:
    """Applies notes and batches, `step` offsets apart. A record is told by its time."""

    SLOTS = (slot_of_name(NAME), slot_of_name(GROUP))

    def __init__(self, step=1):
        self.ledger, self.offset, self.step = Ledger(), 0, step
        self.writers = [{} for _ in range(4)]
        self.make_topic()

    def at(self, time_ms=0):
        self.offset += self.step
        return At(Position(self.offset, 0), time_ms)

    def write(self, note, slot=None, fence=0, time_ms=0):
        if slot is not None and self.ledger.is_fenced(slot, fence):
            return FENCED
        at = self.at(time_ms)
        verdict = decode_note(encode_note(note)).note.apply(self.ledger, at)
        # Even with a step of 0, no two producers may get their ids from one position.
        self.offset += new_producer(at).producer in self.ledger.transactions.names
        return verdict

    def make_topic(self, partitions=4):
        assert self.write(TopicMade(TOPIC, self.ledger.next_generation(STREAM), partitions))

    def start(self, epoch=None):
        """Return the identity of a producer that takes the id, and has got as far as `epoch`."""
        by = self.write(TakeId(NAME, TIMEOUT_MS))
        if epoch is not None:
            by = self.ledger.transactions.transactors[NAME].identity = by._replace(epoch=epoch)
        return by

    def produce(
        self, by, partition=0, sequence=0, record=0, flags=BATCH_TRANSACTIONAL | BATCH_JOINS, **rest
    ):
        fields = {"stream": STREAM, "slot": 0, "topic": STREAM, "count": 1, "size": 70}
        label = BatchLabel(
            generation=self.ledger.topic(TOPIC).generation,
            partition=partition,
            fence=self.ledger.fences[0],
            newest_ms=record,
            sequence=sequence,
            flags=flags,
            **by._asdict(),
            **fields | rest,
        )
        value = Value(self.at().position.offset, State.DATA, (), 0, 0, None, b"")
        (verdict,) = apply_entry(self.ledger, Opened(value, 1, [label])).verdicts
        if type(verdict) is int:
            self.writers[partition][verdict] = by.producer
        return verdict

    def committed(self, partition=0):
        """Return the records that a marker has committed, in the order of the markers."""
        found, waiting = [], {}
        for piece in self.ledger.topic(TOPIC).partitions[partition].pieces():
            if isinstance(piece, Produced):
                producer = self.writers[partition][piece.offset]
                waiting.setdefault(producer, []).append(piece.newest_ms)
            elif isinstance(piece, Marker):
                records = waiting.pop(piece.producer, [])
                found += records if piece.commits else []
        return found

    def offsets(self):
        """Return the group's committed offsets by partition."""
        group = self.ledger.groups.named.get(GROUP)
        topics = group.commits.values() if group else ()
        return {number: each.offset for topic in topics for number, each in topic.items()}

"""Test helpers: random log entries that are likely to change a gateway state."""

from msgspec import inspect

from corfu.formats.entry import encode_entry
from corfu.formats.labels import (
    BATCH_COPY,
    BATCH_JOINS,
    BATCH_TRANSACTIONAL,
    SLOTS,
    BatchLabel,
    Label,
    encode_batch_headers,
    encode_headers,
)
from corfu.gateway.kafka.state import commands as c
from corfu.gateway.kafka.state import model, partitions
from corfu.gateway.kafka.state.groups import CommittedOffset, GroupDeleted, OffsetsCommitted
from corfu.gateway.kafka.state.transactions import EPOCH_MAX, ProducerIdentity
from tests.unit.gateway.kafka.command_harness import (
    STREAM,
    TOPIC,
    arbitrary,
    new_state,
    write,
)

NOTES, PENDING = 1, 3
TOPICS = {"t": STREAM, "u": STREAM + 1, "v": STREAM + 2}
STREAMS = (*TOPICS.values(), *TOPICS.values(), 2, 20, 21, 22)
COMMAND_TYPES = [inspect.type_info(each) for each in c.COMMAND_TYPES.values()]


def first_state():
    state = new_state()
    state.raise_level(3, 0)
    write(state, c.CreateTopic("u", TOPIC + 1, 2))
    write(state, c.CreateTopic("v", TOPIC + 2, 2))
    for name in "ab":
        identity = write(state, c.InitTransactionalId(name, 20))
    # This one soon gets a new producer id.
    state.transactions.transactors["b"].identity = identity._replace(epoch=EPOCH_MAX)
    return state


def random_command(state, rng):
    """Return a command that is likely to take effect in this state."""
    topic, name, group = rng.choice([*TOPICS]), rng.choice("ab"), rng.choice("gh")
    key = state.names.get(topic, 0), rng.randrange(2)
    by = getattr(state.transactions.transactors.get(name), "identity", ProducerIdentity(0, 0))
    commits = (CommittedOffset(*key, state.at),)
    partition = model.find_partition(state, *key) or partitions.Partition()
    if rng.random() < 0.05:
        return arbitrary(rng.choice(COMMAND_TYPES), rng)
    rare = [
        c.ClaimSlots(1, 11, ((0, SLOTS, state.fences[0] + 1),)),
        c.DeleteTopic(key[0]),
        c.CreateTopic(topic, state.next_generation(TOPICS[topic]), 2),
        c.CreateTopic("native", 20, 4),
        c.CreatePartitions(key[0], 3),
    ]
    frequent = [
        c.UpdateGroup(group, (OffsetsCommitted(commits),)),
        c.UpdateGroup(group, (GroupDeleted(),)),
        c.ConfigureGroup(group, {"x": state.at}),
        c.CreateIndexPage(*key, 0, partition.levels[0].first(2)),
        c.DeleteRecords(*key, rng.choice((-1, partition.end))),
        c.SkipRefusedBatch(*key, 7, 0, 0, 1),
        c.AllocateProducerId(),
        c.ConfigureTopic(key[0], {"x": str(state.at)}, False),
        c.DeleteRecords(rng.choice((20, 21, 22)), 0, -1),
        c.InitTransactionalId(name, 20),
        c.ExpireTransaction(name),
        *[c.AddToTransaction(name, by, ((topic, key[1]),), (group,) * rng.randrange(2))] * 2,
        *[c.AddTransactionOffsets(name, by, group, commits, rng.random() < 0.8)] * 2,
        *[c.EndTransaction(name, by, rng.random() < 0.8, rng.random() < 0.5)] * 4,
    ]
    return rng.choice(rare if rng.random() < 0.06 else frequent)


def random_topic_change(state, rng):
    name, native = rng.choice([*TOPICS]), rng.choice((20, 21, 22))
    generation = rng.choice([*state.topics, native])
    create = c.CreateTopic(name, state.next_generation(TOPICS[name]), 2)
    return rng.choice([
        create,
        c.CreateTopicIfCurrent(create, state.at),
        c.CreateTopic(rng.choice("mnt"), native, rng.choice((2, 4))),
        c.CreateReadOnlyTopic(rng.choice("mn"), native),
        c.DeleteTopic(generation),
        c.CreatePartitions(generation, rng.randrange(3, 9)),
        c.BeginStreamRemoval((*state.deleted.waiting,)),
        c.EndStreamRemoval((*state.deleted.removing,), ()),
    ])  # fmt: skip


def random_batch(state, rng):
    name = rng.choice([*TOPICS])
    key = state.names.get(name, state.next_generation(TOPICS[name])), rng.randrange(2)
    producer, epoch, flags, origin = rng.choice((-1, 7)), 0, 0, 0
    transactions = state.transactions
    if transactions.uncopied and rng.random() < 0.5:
        key = rng.choice([*transactions.uncopied])
        flags, origin = BATCH_TRANSACTIONAL | BATCH_COPY, min(transactions.uncopied[key])
    elif rng.random() < 0.5:
        producer, epoch = rng.choice([*transactions.transactors.values()]).identity
        flags = BATCH_TRANSACTIONAL | BATCH_JOINS * (rng.random() < 0.8)
    known = (model.find_partition(state, *key) or partitions.Partition()).producers.get(producer)
    sequence = known.expected if known and known.epoch == epoch and rng.random() < 0.9 else 0
    topic, fence = key[0] % 2**32, state.fences[0] if rng.random() < 0.9 else 0
    stream = PENDING if flags and not flags & BATCH_COPY else topic
    producing = producer, epoch, sequence or 0, flags, origin
    return BatchLabel(stream, 0, topic, *key, fence, 1, 1, 0, *producing)


def random_entry(state, rng, topic_share):
    kind, some = rng.random(), range(rng.choice((1, 1, 2, 3)))
    records = [b"x" for _ in some]
    if kind < 0.3:
        headers = encode_headers([Label(rng.choice(STREAMS), rng.choice((0, 600))) for _ in some])
    elif kind < 0.6:
        headers = encode_batch_headers([random_batch(state, rng) for _ in some])
    else:
        slot = rng.choice((None, None, None, 0))
        draw = random_topic_change if rng.random() < topic_share else random_command
        records = [c.encode_command(draw(state, rng), slot) for _ in some]
        serial = c.SERIAL.pack(rng.randrange(2), state.at if rng.random() < 0.95 else 0)
        headers = encode_headers([Label(NOTES, key=serial) for _ in some])
    return encode_entry(records, 1000 * state.at, headers)

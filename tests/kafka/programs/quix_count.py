"""The program of StreamsCount.java in Quix Streams. Its arguments: the brokers, and the keys."""

import sys

from quixstreams import Application

brokers, keys = sys.argv[1], int(sys.argv[2])


def number_from_count(number, state):
    count = state.get("count", 0)
    state.set("count", count + 1)
    return str(count * keys + int(number) % keys)


application = Application(
    brokers,
    consumer_group="streams",
    auto_offset_reset="earliest",
    processing_guarantee="exactly-once",
    commit_every=1000,
    commit_interval=0.5,
    state_dir="state",
    consumer_extra_config={"group.instance.id": "only"},
)
numbers = application.dataframe(application.topic("in", value_deserializer="str"))
output = application.topic("out", value_serializer="str")
numbers.apply(number_from_count, stateful=True).to_topic(output)
application.run()

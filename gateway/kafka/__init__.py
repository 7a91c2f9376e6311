"""The Kafka gateway. Its `state` and `broker.monitor` import without the `kafka` extra."""

"""The Kafka gateway's broker: replay, checkpoints, leadership, topics and caching."""

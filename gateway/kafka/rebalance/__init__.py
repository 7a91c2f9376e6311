"""Kafka's group rebalance protocols and partition assignors. No I/O."""

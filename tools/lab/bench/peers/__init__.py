"""The systems that benchmarks compare: this log, its gateway, and the peers NATS and Kafka.

A peer is another system, and a contender is any system in a comparison, including this log. Each
one has servers, which the command starts, and a client, which runs in a separate process so that no
two clients share an interpreter. A peer's libraries are imported only when it is used.
"""

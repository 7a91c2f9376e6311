"""The systems that benchmarks compare: this log and its peers NATS, Redis and Kafka.

A peer is another system, and a contender is any system in a comparison, including this log. Each
one's module defines its servers, which the command starts, and its client, which runs in a separate
process so that no two clients share an interpreter. A peer's libraries are imported only when it
is used.
"""

"""Suites and programs that others wrote for Kafka, run against the gateway."""

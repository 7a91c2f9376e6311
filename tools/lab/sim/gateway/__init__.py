"""Simulated Kafka and Pulsar gateways, with their clients and checks."""

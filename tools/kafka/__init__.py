"""The Kafka gateway: programs written for Kafka, unchanged, on this log (docs/gateway.md)."""

"""The gateway server, which serves the log to Kafka clients (see docs/gateway.md)."""

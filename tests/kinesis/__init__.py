"""Programs that others wrote for Kinesis, run against the gateway."""

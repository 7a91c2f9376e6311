"""The gateways, which serve the log to Kafka, Kinesis and Pulsar clients."""

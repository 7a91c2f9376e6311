"""The Kinesis gateway, which serves the API of Amazon Kinesis Data Streams (docs/kinesis.md)."""

"""The Kinesis gateway, with the API of Kinesis Data Streams (docs/clients/kinesis.md)."""

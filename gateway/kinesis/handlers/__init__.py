"""The handlers of Kinesis requests. Each checks the caller's rights, and returns a response."""

"""What the public classes share: the interface of a backend, retries and telemetry."""

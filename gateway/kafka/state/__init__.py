"""The deterministic state machine that every Kafka gateway derives from the log. No I/O."""

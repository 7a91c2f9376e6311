"""The deterministic state machine that every gateway derives from the log. No I/O."""

"""Random fault injection into a real cluster under load, followed by a history check."""

"""The `corfu key` commands."""

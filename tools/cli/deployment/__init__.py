"""The `corfu deploy` commands."""

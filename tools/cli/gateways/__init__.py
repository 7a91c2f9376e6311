"""The `corfu gateway` commands."""

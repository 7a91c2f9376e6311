"""The formatting of values for people."""

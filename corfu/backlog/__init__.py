"""Counts the records that consumer groups and work queues have not finished."""

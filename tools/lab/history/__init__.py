"""Histories of log operations, and the checker that verifies the log's guarantees on them."""

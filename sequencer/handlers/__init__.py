"""Synchronous request handlers of a replica: tokens, directory, consumer groups and status."""

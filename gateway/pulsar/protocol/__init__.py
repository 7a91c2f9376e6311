"""Pulsar's wire format: frames, commands, names, message ids and batches."""

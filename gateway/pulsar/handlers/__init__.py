"""Handlers of the commands of Pulsar's binary protocol."""

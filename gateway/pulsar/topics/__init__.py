"""Pulsar's topics: their catalog, schemas, owners and stored messages."""

"""Reads of archived records, for clients and gateways."""

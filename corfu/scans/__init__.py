"""Conversion of a backend's values to the records and batches that a scan yields."""

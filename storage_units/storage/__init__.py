"""A storage unit's data: its journal records, index, caches and recovery."""

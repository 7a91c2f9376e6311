"""The storage unit server: a write-once store that takes part in chain replication."""

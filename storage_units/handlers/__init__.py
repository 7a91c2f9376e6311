"""Handlers of a storage unit's requests: writes, reads, fills, copies and control."""

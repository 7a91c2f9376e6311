"""Repair of a storage unit from its chain: rebuilds, scrubs and damaged offsets."""

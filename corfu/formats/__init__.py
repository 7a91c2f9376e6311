"""The stored formats of entries, records and labels, and their decoded values."""

"""Backup of a cluster into a store, and restore into a new cluster. Only `stores` does I/O."""

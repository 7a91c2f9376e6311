"""The protocol-independent part of a gateway: replay, checkpoints, leadership and caching."""

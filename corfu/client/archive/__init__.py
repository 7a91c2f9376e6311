"""A client's requests about the archive, stream policies and erasures."""

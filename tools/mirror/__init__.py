"""Mirrors, which copy streams and groups from one cluster to another. See docs/mirrors.md."""

"""Mirrors, which copy streams and groups to another cluster. See docs/operate/mirrors.md."""

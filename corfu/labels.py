"""The public module of `NewRecord`."""

from corfu.formats.labels import NewRecord

__all__ = ["NewRecord"]

"""The public module of `NewRecord`, which programs import and pickles name."""

from corfu.formats.labels import NewRecord

__all__ = ["NewRecord"]

"""The public module of `Compression`, which programs import and pickles name."""

from corfu.formats.compression import Compression

__all__ = ["Compression"]

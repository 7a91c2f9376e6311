"""The public module of `Compression`."""

from corfu.formats.compression import Compression

__all__ = ["Compression"]

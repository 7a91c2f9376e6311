"""The public module of `Compression`, which programs import and pickles name.

Older pickles of a `Batch` also name `EntryCodec` here.
"""

from corfu.formats.compression import Compression, EntryCodec

__all__ = ["Compression", "EntryCodec"]

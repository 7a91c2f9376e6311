"""The former module of two functions, which older pickles of a `Batch` name."""

from corfu.formats.entry import decode_entry, encode_entry

__all__ = ["decode_entry", "encode_entry"]

"""The former module of `Value`, which older pickles of a `Batch` name."""

from corfu.formats.value import Value

__all__ = ["Value"]

"""The former module of the label classes, which older pickles of a `Batch` name."""

from corfu.scans.record_labels import DecodedLabels, EntryLabels, ShiftedLabels

__all__ = ["DecodedLabels", "EntryLabels", "ShiftedLabels"]

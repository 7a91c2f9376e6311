"""Public API for histories as JSON lines, implemented in `tools/lab/history/files.py`."""

from corfu.tools.lab.history.files import (
    HistoryFormatError,
    decode_history,
    encode_history,
    encode_operation,
)

__all__ = ["HistoryFormatError", "decode_history", "encode_history", "encode_operation"]

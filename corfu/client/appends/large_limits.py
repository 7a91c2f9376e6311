"""The size limits of a large append (`corfu.formats.large`)."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.client.appends.packing import AnyRecord, EntrySize
from corfu.client.directory.gateway_level import SUBMIT_REMEDY
from corfu.errors import TooLargeError
from corfu.formats.entry import RECORD_LENGTH_BYTES
from corfu.formats.labels import RUNS_MAX, NewRecord, frame_bytes
from corfu.formats.large import (
    BASIC_LABEL_BYTES_MAX,
    LARGE_BYTES_MAX,
    LARGE_LABEL_BYTES_MAX,
    LARGE_RECORDS_MAX,
)

_HEADER_NAME_BYTES_MAX = 2**16 - 1


def check_large(records: Sequence[AnyRecord], progress_bytes: int = 0) -> None:
    """Raise TooLargeError unless the records fit in one large append.

    `progress_bytes` of their data are a mirror's own records. They may use the room for labels, so
    that the largest record can be copied.
    """
    size = EntrySize(records)
    data_bytes = size.packed - size.label_bytes - RECORD_LENGTH_BYTES * size.count
    label_bytes = size.label_bytes + frame_bytes(size.columns, size.count, size.runs)
    moved_bytes = min(progress_bytes, max(0, data_bytes - LARGE_BYTES_MAX))
    data_bytes, label_bytes = data_bytes - moved_bytes, label_bytes + moved_bytes
    headers = [header for each in records if isinstance(each, NewRecord) for header in each.headers]
    name_bytes = max([len(name.encode()) for name, _ in headers], default=0)
    streams = {each.stream if isinstance(each, NewRecord) else None for each in records}
    what, remedy, label_bytes_max = "a record", "make it smaller", BASIC_LABEL_BYTES_MAX
    if size.count > 1:
        what, remedy, label_bytes_max = "an atomic append", SUBMIT_REMEDY, LARGE_LABEL_BYTES_MAX
    for found, most, unit in (
        (data_bytes, LARGE_BYTES_MAX, "bytes of data"),
        (label_bytes, label_bytes_max, "bytes of keys, headers and other labels"),
        (name_bytes, _HEADER_NAME_BYTES_MAX, "bytes in the name of a header"),
        (size.count, LARGE_RECORDS_MAX, "records"),
        (len(streams), RUNS_MAX, "streams if it exceeds one entry"),
    ):
        if found > most:
            raise TooLargeError(
                f"{what} has at most {most:,} {unit}, and this one has {found:,}: {remedy}"
            )

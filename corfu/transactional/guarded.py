"""Opens tables and guarded streams, and checks the size of a conditional append."""

from __future__ import annotations

from corfu.api.backend import Backend
from corfu.client.appends.large_limits import check_large
from corfu.client.appends.packing import EntrySize
from corfu.errors import TooLargeError
from corfu.formats.labels import NewRecord
from corfu.messages import GuardedInfo, GuardedKind
from corfu.transactional.table_reader import checked_kind


async def open_guarded(
    backend: Backend, name: str, kind: GuardedKind, deadline: float
) -> GuardedInfo:
    """Return a guarded stream, which is created if necessary. It must be of this kind."""
    if name in backend.guarded and backend.guarded[name].kind is not kind:
        await backend.refresh_guarded((name,), deadline)
    found = backend.guarded.get(name)
    if found is None or backend.is_expired(name):
        found = await backend.create_guarded(name, kind, deadline)
    return checked_kind(found, kind)


def check_one_append(
    records: tuple[NewRecord, ...], *, large: bool = True, progress_bytes: int = 0
) -> None:
    """Raise TooLargeError unless the records fit in one entry or, with `large`, one append."""
    if not EntrySize(records).is_large:
        return
    if not large:
        what = f"these {len(records):,} records must be appended atomically, but exceed"
        raise TooLargeError(
            f"{what if len(records) > 1 else 'the record exceeds'} one entry (1 MiB, and 64 KB of "
            "keys and headers): write less at a time"
        )
    check_large(records, progress_bytes)

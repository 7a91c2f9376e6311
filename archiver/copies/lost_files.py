"""Finds the files of a returning archiver that a repair gave up while it was down.

They are deleted like other unlisted files, because erasures and deletions no longer cover them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from corfu.archiver.files.file_selection import describe_file
from corfu.archiver.files.manifest import DATA, digest_in, number_in
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError
from corfu.messages import StoredFile

from .copies import Copies


async def warn_of_lost_files(
    copies: Copies, view: ArchiveView, warn: Callable[[str], None]
) -> None:
    """Name each unlisted data file that overlaps a later file with lost offsets."""

    def number(name: str) -> int:
        return number_in(name, copies.cluster) or 0

    losses = [each for each in view.manifest.files if each.outline and each.outline.has_unknown]
    for name, size in list(copies.local.sizes.items()):
        if not name.endswith(DATA) or copies.local.listed(name) is not None:
            continue
        if later := [each for each in losses if number(each.name) > number(name)]:
            with suppress(StoreError):
                file = await describe_file(
                    copies.store, StoredFile(name, size, digest_in(name)), set()
                )
                if any(each.start < file.end and file.start < each.end for each in later):
                    warn(
                        f"deleting {name}, which may have records that were declared lost: "
                        "only a backup can restore them"
                    )

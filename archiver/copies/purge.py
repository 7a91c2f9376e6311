"""An archiver's part of a purge: it confirms that the files which were replaced are gone."""

from __future__ import annotations

from corfu.archiver.files.manifest import DATA, number_in
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError

from .copies import Copies


async def confirm_deleted(copies: Copies, view: ArchiveView, number: int) -> None:
    """Raise StoreError while the store has an unlisted data file of a manifest up to `number`.

    The view must be confirmed. The listing also makes such files known to `delete_garbage`.
    """
    copies.local.follow(view)
    for name in [*copies.in_transfer, *await copies.list_files()]:
        is_old = name.endswith(DATA) and 0 < (number_in(name, copies.cluster) or 0) <= number
        if is_old and copies.local.listed(name) is None:
            why = ", because a backup is copying it" if copies.leases.highest_number() else ""
            raise StoreError(f"the replaced file {name} is not deleted yet{why}")

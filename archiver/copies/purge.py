"""An archiver's part of a purge: it confirms that the files which were replaced are gone."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.archiver.files.manifest import DATA, number_in
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError

from .copies import Copies


async def confirm_deleted(
    copies: Copies, view: ArchiveView, number: int, elsewhere: Sequence[str] = ()
) -> None:
    """Raise StoreError while the store has an unlisted data file of a manifest up to `number`.

    The view must be confirmed. The listing also makes such files known to `delete_garbage`.
    `elsewhere` names the files that this archiver has outside the store.
    """
    copies.local.follow(view)
    for name in [*elsewhere, *copies.in_transfer, *await copies.list_files()]:
        is_old = name.endswith(DATA) and 0 < (number_in(name, copies.cluster) or 0) <= number
        if is_old and copies.local.listed(name) is None:
            why = ", because a backup is copying it" if copies.leases.highest_number() else ""
            raise StoreError(f"the replaced file {name} is not deleted yet{why}")

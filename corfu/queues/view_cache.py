"""`ViewCache`: decodes only the rows of a queue that have changed since its last use. No I/O."""

from __future__ import annotations

from corfu.queues.view import QueueView


class ViewCache:
    """The views of the queues that a log has counted or changed."""

    def __init__(self) -> None:
        self._views: dict[str, QueueView] = {}

    def view(self, queue: str, rows: dict[bytes, bytes]) -> QueueView:
        """Return the view of a queue's rows. The next call changes it. Raises WireError."""
        # A view that an invalid row has left half updated is not kept.
        if (view := self._views.pop(queue, None)) is None:
            view = QueueView(rows)
        elif rows != view.rows:
            keys = sorted({key for key, _ in rows.items() ^ view.rows.items()})
            view.apply([(key, rows.get(key)) for key in keys])
        self._views[queue] = view
        return view

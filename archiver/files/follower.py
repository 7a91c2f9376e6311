"""An archiver's heartbeats, and its copy of the archive's replicated state."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S
from corfu.archiver.stores.store import BadFileError
from corfu.client.cluster import SharedRound
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import (
    ARCHIVE_IS_OFF,
    ArchiveIs,
    ArchiveMembership,
    ArchivePlacement,
    ArchiverHeartbeat,
    ArchiverInfo,
    ArchiverReport,
    ArchiveStatus,
    StoredFile,
)

from .manifest import Manifest
from .stream_states import StreamStates
from .view import ArchiveView


def request_deadline(log: LogClient) -> float:
    """Return the deadline for a request to the cluster that starts now."""
    return log.endpoint.now() + REQUEST_TIMEOUT_S


class StateFollower:
    """Keeps a view of the archive up to date. Every call may raise UnavailableError.

    Attributes:
        latest: The newest view that was loaded, if any.
        load_manifest: Returns a manifest. It must be set before a view is requested.
        store: The `ArchiveConfig.store` of all views. It must be set with `load_manifest`.
        members: The placement and the move in the last confirmed reply. Its reports are outdated.
        on_change: Called when `latest` or `placement` has changed.
    """

    def __init__(
        self,
        log: LogClient,
        describe: Callable[[], Awaitable[ArchiverInfo]],
        report: Callable[[], ArchiverReport],
    ) -> None:
        self._log = log
        self._describe = describe
        self._report = report
        self.store = ""
        self.members = ArchiveMembership()
        self.on_change: Callable[[], None] = lambda: None
        self._confirmations = SharedRound(self._confirm)
        self._status_checks = SharedRound(self._confirm_status)
        self._loading = asyncio.Lock()
        self._replied = asyncio.Event()
        self._replied_status: ArchiveStatus | None = None
        self.latest: ArchiveView | None = None
        self.load_manifest: Callable[[StoredFile], Awaitable[Manifest]] | None = None

    @property
    def placement(self) -> ArchivePlacement | None:
        """The placement in the last confirmed reply, so it never goes back."""
        return self.members.placement

    def close(self) -> None:
        """Cancel the requests in progress."""
        self._confirmations.cancel()
        self._status_checks.cancel()

    async def heartbeat(self, *, confirmed: bool) -> ArchiveIs:
        """Send a heartbeat, and return the leader's reply."""
        log, info = self._log, await self._describe()
        message = ArchiverHeartbeat(log.endpoint.new_request(), info, confirmed, (self._report(),))
        reply = await log.archive.expect_report(message, request_deadline(log), "heartbeat")
        self._replied_status = reply.status
        self._replied.set()
        if (reply.members.placement, reply.members.move) != (self.placement, self.members.move):
            if confirmed and self._has_left_store(reply):
                # Without a placement, an archiver with a folder would own every file.
                return reply
            if confirmed:
                self.members = reply.members
                self.on_change()
            else:
                # This reply may be from a former leader. A failure is retried with the next one.
                await self._confirmations.join()
        return reply

    async def wait_for_change(self, status: ArchiveStatus) -> None:
        """Wait until the reply to a later heartbeat has a different status."""
        while True:
            self._replied.clear()
            await self._replied.wait()
            if self._replied_status != status:
                return

    def _has_left_store(self, reply: ArchiveIs) -> bool:
        is_open = self.load_manifest is not None
        return is_open and reply.status is not None and reply.status.config.store != self.store

    async def _confirm(self) -> ArchiveIs | UnavailableError:
        try:
            return await self.heartbeat(confirmed=True)
        except UnavailableError as error:
            # Nobody may be waiting any more, and a task's unretrieved exception would be logged.
            return error

    async def _confirm_status(self) -> ArchiveIs | UnavailableError:
        try:
            return await self._log.archive.report(request_deadline(self._log))
        except UnavailableError as error:
            return error

    async def current_for_read(self) -> ArchiveView:
        """Like `current`, but the status may be outdated in what concerns only future cuts.

        This costs less than a heartbeat, and keeps the view's caches while the log grows.
        """
        reply = await self._status_checks.join()
        if isinstance(reply, UnavailableError):
            raise UnavailableError(str(reply))
        if (view := self.latest) is not None and (status := reply.status) is not None:
            old = view.status
            if old == replace(
                status, closed_until=old.closed_until, evict_until=old.evict_until, lag_s=old.lag_s
            ):
                return view
        return await self.current()

    async def current(self) -> ArchiveView:
        """Return a view with every change made before this call (rule `read-confirms`).

        Raises:
            StoreError: The manifest cannot be read.
        """
        failed: StoredFile | None = None
        while True:
            reply = await self._confirmations.join()
            if isinstance(reply, UnavailableError):
                raise UnavailableError(str(reply))
            if reply.status is None or self.load_manifest is None:
                raise UnavailableError(ARCHIVE_IS_OFF if reply.status is None else "it is starting")
            if self._has_left_store(reply):
                # Rule `store-changes-by-commit`.
                raise UnavailableError("it is changing to the archive's new store")
            try:
                return await self._view_of(reply.status)
            except BadFileError as error:
                # A newer manifest may have replaced it, and it may be deleted.
                if reply.status.manifest == failed:
                    # Rule `one-store-for-all`.
                    other = "this archiver may see a different bucket; " if self.store else ""
                    error.args = (f"{error}: {other}if it is lost, run corfu archive rebuild",)
                    raise
                failed = reply.status.manifest

    async def _view_of(self, status: ArchiveStatus) -> ArchiveView:
        assert self.load_manifest is not None
        async with self._loading:
            old = self.latest
            if old is not None and (old.status == status or old.status.number > status.number):
                return old
            manifest = Manifest() if old is None else old.manifest
            if status.manifest is not None and manifest.number != status.number:
                manifest = await self.load_manifest(status.manifest)
            self.latest = ArchiveView(status, manifest, *await self._states(old, status))
            self.on_change()
            return self.latest

    async def _states(
        self, old: ArchiveView | None, status: ArchiveStatus
    ) -> tuple[StreamStates, int]:
        states, revision = StreamStates(), 0
        if old is not None:
            states, revision = old.states, old.revision
        if revision < status.revision:
            changed, revision = await self._log.archive.states(
                request_deadline(self._log), revision
            )
            states = states.updated(changed)
        if old is not None and revision == status.revision and len(states) > status.stream_count:
            # The sequencer has forgotten states, and refuses every step that is based on one.
            return await self._states(None, status)
        return states, revision

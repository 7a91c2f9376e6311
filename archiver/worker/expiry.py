"""`ClusterExpirer`: the worker's expiry of the rows of tables, by the cluster clock."""

from __future__ import annotations

from collections.abc import Callable

from corfu.archiver.files.ages import older_than
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.view import ArchiveView
from corfu.client.log_client import LogClient
from corfu.messages import MIRROR_REGISTRY, GuardedInfo, GuardedKind
from corfu.transactional.expiry import RowExpirer
from corfu.transactional.tables import read_rows
from corfu.types import Offset


class ClusterExpirer(RowExpirer):
    """Applies the time limits of tables, unless the archive's deletions are paused."""

    def __init__(
        self, log: LogClient, follower: StateFollower, warn: Callable[[str], None]
    ) -> None:
        super().__init__(log.internals)
        self._client = log
        self._follower = follower
        self._log_warning = warn

    async def step(self, view: ArchiveView) -> None:
        """Run the passes that are due. Raises UnavailableError."""
        log, streams = self._client, view.states.select(lambda state: state.policy.expiry_s)
        if view.status.config.is_paused or not streams:
            return
        if not streams <= {each.id for each in log.directory.guarded.values()}:
            await log.guarded.learn_new(request_deadline(log))
        tables = (e for e in log.directory.guarded.values() if e.kind is GuardedKind.TABLE)
        await self.run_due(
            {each: view.state_of(each.id).policy.expiry_s for each in tables if each.id in streams}
        )

    async def _older_than(self, table: GuardedInfo, time_s: int) -> Offset:
        deadline = request_deadline(self._client)
        if table.name.encode() in await read_rows(self._log, MIRROR_REGISTRY, "skip", deadline):
            # Until its promotion, a mirror's copy gets the tombstones of its source.
            return Offset(0)
        return older_than(await self._client.archive.ages(deadline), time_s)

    async def _may_delete(self, table: GuardedInfo, time_s: int) -> bool:
        view = await self._follower.current_for_read()
        is_in_force = view.state_of(table.id).policy.expiry_s == time_s
        return is_in_force and not view.status.config.is_paused

    def _warn(self, text: str) -> None:
        # Another worker would fail too, so this is no problem of this archiver.
        self._log_warning(text)

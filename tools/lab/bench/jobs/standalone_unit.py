"""A storage unit that runs in this process on a real folder, without a cluster.

The unit's own code does all the work. This module stands in only for the sequencer, the client and
the driver, so that a log of millions of entries can be built in minutes and the cost of one unit
can be measured in isolation.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from corfu.cluster.layout import Layout, Leader, Replica, Segment, Unit
from corfu.core.effects import Effect, Send
from corfu.journal.execute import execute_all
from corfu.journal.recovery import allocate_spares
from corfu.messages import (
    Install,
    Message,
    Probe,
    Refused,
    Seal,
    TrimTo,
    Write,
    WrongEpoch,
)
from corfu.ports import DiskOperation, Sync
from corfu.runtime.disk import FileDisk
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitIdentity, read_identity
from corfu.storage_units.storage.recovery import recover_store
from corfu.storage_units.unit import StorageUnit
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import (
    Address,
    Ballot,
    ClusterId,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    ReplicaId,
    RequestId,
    SyncMode,
    UnitId,
)

_UNUSED_ADDRESS = Address("127.0.0.1", 1)
_UNIT = UnitId(1)
_REPLICA = ReplicaId(1)
_START = Offset(0)
_EPOCH = Epoch(1)
_WINDOW_OFFSETS = 1 << 16
_ENTRY_ID_BYTES = 16


@dataclass(slots=True)
class StandaloneUnit:
    """An in-process unit that is both head and tail unit of the first of `chains` chains.

    Attributes:
        disk: The unit's data folder.
        unit: The unit's state machine.
        chains: Number of chains in the layout. The unit holds every `chains`-th offset.
        next_offset: Offset of the next entry.
        synced: Whether commits are synced to disk. False fills a folder faster.
    """

    disk: FileDisk
    unit: StorageUnit
    identity: UnitIdentity
    chains: int
    next_offset: Offset = _START
    synced: bool = True
    epoch: Epoch = _EPOCH
    alarms: list[str] = field(default_factory=list)
    _requests: int = 0
    _session: Incarnation = field(default_factory=lambda: Incarnation(os.urandom(16)))

    @classmethod
    def make(
        cls, folder: Path, *, chains: int = 1, settings: UnitSettings | None = None
    ) -> StandaloneUnit:
        """Format the empty `folder` and start a unit on it, ready for writes.

        Raises:
            FolderError: The folder already holds a unit.
            OSError: A disk operation failed.
        """
        settings = settings or UnitSettings()
        disk = FileDisk(folder)
        format_unit(
            disk,
            cluster=ClusterId(os.urandom(8)),
            unit=_UNIT,
            incarnation=Incarnation(os.urandom(16)),
            sync=SyncMode.ALWAYS,
            settings=settings,
        )
        identity = read_identity(disk)
        alarms: list[str] = []
        session = Incarnation(os.urandom(16))
        unit = StorageUnit(
            recover_store(disk, identity, settings), settings, session=session, log=alarms.append
        )
        unit.free_bytes = disk.free_bytes()
        standalone = cls(disk, unit, identity, chains, alarms=alarms)
        for message in standalone.epoch_messages(standalone.epoch, session, standalone._request):
            standalone.handle(message)
        standalone.commit()
        return standalone

    def probe(self, request: RequestId) -> Probe:
        """Return a Probe for this unit or a server on its folder. The reply has the session."""
        identity = self.identity
        return Probe(request, identity.unit, identity.incarnation, _START, _START, _START)

    def epoch_messages(
        self, epoch: Epoch, session: Incarnation, new_request: Callable[[], RequestId]
    ) -> tuple[Seal, Install]:
        """Return the Seal and Install that start a new epoch at `next_offset`.

        They are valid for this unit, and for a server process that runs on its folder.

        Args:
            epoch: The unit's last epoch plus one.
            session: Session of the unit or server process, from its reply to a probe.
            new_request: Returns a new request id for each message.
        """
        unit, incarnation = self.identity.unit, self.identity.incarnation
        marks = self.unit.store.unit_state.trim_mark, self.next_offset
        before, start = Epoch(epoch - 1), self.next_offset
        return (
            Seal(new_request(), epoch, unit, incarnation, session, before, *marks, ()),
            Install(
                new_request(),
                unit,
                incarnation,
                self._layout(epoch),
                *marks,
                self.window_after(start),
                (),
            ),
        )

    def window_after(self, offset: Offset) -> Offset:
        """Return the window end that a token for `offset` would carry."""
        return Offset(offset + _WINDOW_OFFSETS)

    def write(self, entry: bytes) -> list[Effect]:
        """Write one entry at the chain's next offset. It is durable after the next commit."""
        offset = self.next_offset
        self.next_offset = Offset(offset + self.chains)
        entry_id = EntryId((offset + 1).to_bytes(_ENTRY_ID_BYTES, "little"))
        window_end = self.window_after(offset)
        return self.handle(Write(self._request(), self.epoch, offset, entry_id, window_end, entry))

    def write_many(self, entry: bytes, count: int, per_commit: int) -> None:
        """Write `entry` `count` times, with `per_commit` entries per commit, and index them."""
        for first in range(0, count, per_commit):
            for _ in range(min(per_commit, count - first)):
                self.write(entry)
            self.commit()
            self.close_until(self.next_offset)
            self.maintain()

    def commit(self) -> None:
        """Make all writes durable, and allocate spare journal files."""
        journal = self.unit.journal
        self._execute(journal.cut())
        allocate_spares(self.disk, journal)

    def maintain(self) -> None:
        """Run the maintenance and indexing that a server process does in the background."""
        self.unit.maintain(0.0)
        while (work := self.unit.store.files.next_index()) is not None:
            serial, operations = work
            execute_all(self.disk, operations)
            self.unit.store.files.index_done(serial, None)

    def close_until(self, offset: Offset) -> None:
        """Send a Probe that marks every offset below `offset` as decided."""
        trim_mark = self.unit.store.unit_state.trim_mark
        self.handle(Probe(*self._message_header(), trim_mark, offset, self.window_after(offset)))

    def trim_to(self, mark: Offset) -> None:
        """Trim below `mark`."""
        self.handle(TrimTo(*self._message_header(), mark, mark))

    def mark(self) -> None:
        """Write a journal mark, as an idle server does."""
        self._execute(self.unit.journal.mark())

    def close(self) -> None:
        """Commit and close the folder, as a clean shutdown does."""
        self.commit()
        self._execute(self.unit.journal.mark(clean=True))
        self.disk.close()

    def handle(self, message: Message) -> list[Effect]:
        """Pass a message to the unit and return the resulting effects.

        Raises:
            CommandError: The unit refused the message.
        """
        effects = self.unit.handle(message, _UNUSED_ADDRESS, 0.0)
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, Refused | WrongEpoch):
                raise CommandError(f"the unit refused: {effect.message}", Status.LOCAL)
        return effects

    def _execute(self, operations: tuple[DiskOperation, ...]) -> None:
        if not self.synced:
            operations = tuple(each for each in operations if not isinstance(each, Sync))
        if operations:
            execute_all(self.disk, operations)
            self.unit.journal.committed()

    def _request(self) -> RequestId:
        self._requests += 1
        return RequestId(self._session, self._requests)

    def _message_header(self) -> tuple[RequestId, UnitId, Incarnation]:
        return self._request(), self.identity.unit, self.identity.incarnation

    def _layout(self, epoch: Epoch) -> Layout:
        ids = [UnitId(number) for number in range(1, self.chains + 1)]
        incarnation = self.identity.incarnation
        units = [
            Unit(id_, incarnation if id_ == _UNIT else Incarnation(os.urandom(16)), _UNUSED_ADDRESS)
            for id_ in ids
        ]
        segment = Segment(Offset(0), None, tuple((id_,) for id_ in ids))
        return Layout(
            self.identity.cluster,
            epoch,
            self.next_offset,
            Leader(_REPLICA, Ballot(1, _REPLICA)),
            (Replica(_REPLICA, Incarnation(os.urandom(16)), _UNUSED_ADDRESS),),
            tuple(units),
            SyncMode.ALWAYS,
            1,
            (segment,),
        )

"""A unit that has lost power with `--sync os`, while it waits to be dropped or recovered."""

from __future__ import annotations

from collections.abc import Callable

from corfu.core.effects import Effect, Notify
from corfu.errors import CorruptionError
from corfu.messages import Message, ReadRun, Reason, RecoverUnit, RecoveryStep, Refused
from corfu.types import Address, Epoch, Incarnation, Offset

from .repair.recovery import held_offsets, report_of, run_reply
from .storage.offline import OfflineStore


class WaitingCore:
    """Passes the requests of a recovery to the process. To replicas, the unit appears dead."""

    journal = None
    deadline = None

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """See `Core`."""
        return [Notify((message, sender))] if isinstance(message, RecoverUnit | ReadRun) else []

    def tick(self, now: float) -> list[Effect]:
        """See `Core`."""
        return []


class PowerLossHandler:
    """Answers `corfu recover chains`. It blocks on the disk, as the unit has nothing else to do.

    Attributes:
        may_resume: Whether the folder is ready to be served again.
    """

    def __init__(
        self,
        open_store: Callable[[], OfflineStore],
        session: Incarnation,
        log: Callable[[str], None],
    ) -> None:
        self.may_resume = False
        self._open_store = open_store
        self._session = session
        self._log = log
        self._offline: OfflineStore | None = None

    def reply(self, message: RecoverUnit | ReadRun) -> Message:
        """Carry out a request, and return its reply. Raises OSError."""
        is_report = isinstance(message, RecoverUnit) and message.step is RecoveryStep.REPORT
        # A late request must not resume a unit that has lost power again.
        if not is_report and message.session != self._session:
            return _refused(message, Reason.RESTARTED)
        try:
            offline = self._offline = self._offline or self._open_store()
        except CorruptionError as error:
            self._log(
                f"the journal cannot be recovered: {error}; "
                "keep the folder, and run corfu recover chains --without ID"
            )
            return _refused(message, Reason.LOST_STATE)
        if isinstance(message, ReadRun):
            count, held = held_offsets(message, offline.store)
            values = list(filter(None, map(offline.read, held))) if message.with_values else []
            return run_reply(message, count, held, values)
        fits = all(offline.store.fits(len(value.entry)) for value in message.values)
        if message.step is RecoveryStep.FENCE or not fits:
            return _refused(message, Reason.MALFORMED)
        if message.step is RecoveryStep.STORE:
            offline.put(message.values)
        elif message.step is RecoveryStep.RESUME:
            offline.seal(message.epoch)
            self.may_resume = True
        return report_of(message.request, offline.store, self._session, is_waiting=True)


def _refused(message: Message, reason: Reason) -> Refused:
    return Refused(message.request, Epoch(0), Offset(0), reason)

"""Options of the history checker, which describe the assumptions that hold for a run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LostChain:
    """Offsets of an abandoned chain: those in `[start, end)` with `offset % chains == chain`.

    `since` is the time, on the history's clock, at which the chain's last disk was lost.
    """

    start: int
    end: int
    chains: int
    chain: int
    since: float

    def holds(self, offset: int) -> bool:
        """Return True if `offset` belongs to the lost chain."""
        return self.start <= offset < self.end and offset % self.chains == self.chain


@dataclass(frozen=True, slots=True)
class CheckOptions:
    """Assumptions about a run that the checker cannot derive from its history.

    Attributes:
        allow_lost: Any offset may be lost, because enough disks were damaged on purpose.
        allow_lost_unshown: An offset may be lost if no value was ever acknowledged or read there,
            because a power cut tore the only copies of a write in progress.
        lost_chains: Chains that were abandoned during the run. Their offsets may be lost.
        appends_complete: The history contains every append to the log. If false, the log may
            contain other records, even several times.
        own_prefix: Only this history appends records whose keys have this prefix; "" for no such
            prefix. Needed only if `appends_complete` is false.
        trims_complete: The history contains every trim of the log.
        holes_closed: The final scan filled every hole below the tail.
        each_max: Maximum number of violations returned per rule.
        leases_hold: No leader's clock ran fast enough to reassign slots before a lease expired.
    """

    allow_lost: bool = False
    allow_lost_unshown: bool = False
    lost_chains: tuple[LostChain, ...] = ()
    appends_complete: bool = True
    own_prefix: str = ""
    trims_complete: bool = True
    holes_closed: bool = True
    each_max: int = 20
    leases_hold: bool = True


DEFAULT_OPTIONS = CheckOptions()

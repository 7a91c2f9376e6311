"""The result of a scrub, for `corfu scrub` and the console."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import lost_ranges
from corfu.admin.scrub_client import ScrubProgress
from corfu.messages import StatusIs
from corfu.tools.cli.common.failure import Status
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.tools.cli.common.tables import offset_range_text
from corfu.types import Address, Range

ALL_INTACT = "all data is intact on the units; a scrub does not check the archive"


@dataclass(frozen=True, slots=True)
class ScrubResult:
    """What the units have found, and what the cluster lacks apart from that."""

    trackers: Sequence[ScrubProgress]
    lost: Sequence[Range]
    missing_copies: Sequence[str]

    @property
    def failed(self) -> list[ScrubProgress]:
        """The units that do not answer, or still have damage."""
        return [each for each in self.trackers if each.silent or not each.intact]

    @property
    def cluster_problems(self) -> list[str]:
        """Descriptions of the lost offsets and the missing copies."""
        lost = (f"lost: {offset_range_text(each.start, each.end)}" for each in self.lost)
        return [*lost, *self.missing_copies]

    @property
    def status(self) -> Status:
        """The exit status."""
        if any(each.silent for each in self.trackers):
            return Status.UNAVAILABLE
        return Status.NO if self.failed or self.cluster_problems else Status.OK


async def scrub_result(
    client: AdminClient, replicas: tuple[Address, ...], trackers: Sequence[ScrubProgress]
) -> ScrubResult:
    """Combine the units' findings with the status. Raises CommandError if no replica responds."""
    status = await client.health(",".join(map(str, replicas)), STATUS_TIMEOUT_S)
    return ScrubResult(trackers, await lost_ranges(client, status), _missing_copies(status.best))


def _missing_copies(status: StatusIs) -> list[str]:
    """Describe the short chains. A unit that has left its chain reports no damage for it."""
    short = {
        tuple(sorted(chain))
        for segment in status.layout.segments
        if segment.end is None or segment.end > status.trim_mark
        for chain in segment.chains
        if 0 < len(chain) < status.wanted_replicas
    }
    return [
        f"entries of the chain {'-'.join(map(str, chain))} have only {len(chain)} of "
        f"{status.wanted_replicas} copies: see corfu status"
        for chain in sorted(short)
    ]

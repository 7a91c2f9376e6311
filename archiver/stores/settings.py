"""The sizes and intervals of an archiver."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.client.settings import ClientSettings
from corfu.cluster.archive_room import RESERVE_BYTES
from corfu.config import LinkSettings
from corfu.types import Address

REQUEST_TIMEOUT_S = 10.0
"""Timeout of one request to the cluster."""


class ArchiverSettings(Struct, frozen=True, kw_only=True):
    """The settings of one archiver. They may differ between the archivers of a cluster."""

    sequencers: tuple[Address, ...] = ()
    advertise: Address | None = None
    """The address at which others reach this archiver; by default that of its socket."""

    zone: str = ""
    machine: str = ""
    """A file's copies are spread over zones, and then machines. The default machine is the host."""

    file_bytes: int = 64 << 20
    cut_s: float = 60.0
    """A file is written once there are `file_bytes` for it, or its oldest entry is this old."""

    block_bytes: int = 256 << 10
    """The unit of reading and verifying a file."""

    merge_files: int = 8
    """This many small neighbouring files are merged."""

    policy_s: float = 30.0
    """The interval at which the policies are applied if nothing else has changed."""

    heartbeat_s: float = 1.0

    cache_bytes: int = 64 << 20
    """The size of the cache of blocks. Unsent results take at most as much again."""

    summary_bytes: int = 64 << 20
    """The memory for the index of streams. The caches of summaries take as much again."""

    key_index_bytes: int = 64 << 20
    """The size of the cache of key indexes. Half of it is for the newest files' Bloom filters."""

    inline_summary_bytes: int = 400
    """The manifest includes the summary of a file if it is at most this long."""

    keys_max: int = 2_000_000
    """The keys that one compaction keeps in memory, at about 130 bytes each."""

    reserve_bytes: int = RESERVE_BYTES
    """Disk space that is set aside for deletions, but at most a sixth of the disk."""

    scrub_rest_s: float = 24 * 3600.0

    client: ClientSettings = field(default_factory=lambda: ClientSettings(cache_bytes=0))
    link: LinkSettings = field(default_factory=LinkSettings)

    def __post_init__(self) -> None:
        sizes = self.file_bytes, self.block_bytes, self.keys_max
        if min(sizes) < 1 or min(self.policy_s, self.heartbeat_s) <= 0 or self.cut_s < 0:
            raise ValueError("an archiver's sizes and intervals must be above 0")
        if self.merge_files < 2:
            raise ValueError("merge_files must be at least 2")

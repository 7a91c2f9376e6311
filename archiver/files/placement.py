"""Chooses the archivers that store a file, by rendezvous hashing across zones. No I/O.

All versions must compute the same owners; see docs/internals/formats.md.
"""

from __future__ import annotations

import struct
from collections import Counter

from xxhash import xxh3_64_intdigest

from corfu.formats import schema
from corfu.messages import ArchiveMember, ArchivePlacement
from corfu.types import Incarnation

from .manifest import DATA, KEY_INDEX, digest_in

_BUCKETS = 4096
"""Files are placed in this many groups, so that each ranking is computed only once."""

_HASH_INPUT = struct.Struct("<QQ")


class FilePlacement:
    """The owners of files under one `ArchivePlacement`. With None, all archivers own all files.

    Attributes:
        state: The replicated state.
        digest: Equal at two archivers only if they have the same state.
    """

    def __init__(self, state: ArchivePlacement | None = None) -> None:
        self.state = state
        self.digest = 0 if state is None else xxh3_64_intdigest(schema.pack(state))
        self._active = [] if state is None else state.active
        self._rankings: dict[int, list[Incarnation]] = {}

    def places(self, name: str) -> bool:
        """Return False if a file belongs on every archiver, as manifests do."""
        return self.state is not None and name.endswith((DATA, KEY_INDEX))

    def is_member(self, id_: Incarnation) -> bool:
        """Return True if the placement lists an archiver, even as retiring."""
        return self.state is not None and any(each.id == id_ for each in self.state.members)

    def is_retiring(self, id_: Incarnation) -> bool:
        """Return True if an operator has retired an archiver."""
        return self.state is not None and self.state.is_retiring(id_)

    def owns(self, id_: Incarnation, name: str) -> bool:
        """Return True if an archiver must store a file."""
        return not self.places(name) or id_ in self.owners(name)

    def owners(self, name: str) -> list[Incarnation]:
        """Return the members that must store a placed file."""
        assert self.state is not None
        return self.ranking(name)[: self.state.copies]

    def ranking(self, name: str) -> list[Incarnation]:
        """Return the active members: first the owners of a file, and then their substitutes."""
        bucket = digest_in(name) % _BUCKETS
        if bucket not in self._rankings:
            self._rankings[bucket] = self._rank(bucket)
        return self._rankings[bucket]

    def _rank(self, bucket: int) -> list[Incarnation]:
        def score(member: ArchiveMember) -> int:
            return xxh3_64_intdigest(_HASH_INPUT.pack(bucket, member.seed))

        ranked = sorted(self._active, key=score)
        ranked = _interleaved(ranked, [(each.zone, each.machine) for each in ranked])
        ranked = _interleaved(ranked, [(e.zone, "" if e.zone else e.machine) for e in ranked])
        return [each.id for each in ranked]


def _interleaved(
    members: list[ArchiveMember], domains: list[tuple[str, str]]
) -> list[ArchiveMember]:
    """Return the first member of each failure domain, then the second of each, and so on."""
    seen, rounds = Counter[tuple[str, str]](), {}
    for member, domain in zip(members, domains, strict=True):
        rounds[member.id] = seen[domain]
        seen[domain] += 1
    return sorted(members, key=lambda each: rounds[each.id])

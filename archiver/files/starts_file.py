"""The starts file: a second copy of a manifest's `partition_starts`, for a rebuild. No I/O.

The data files cannot tell the starts. The offsets before a partition's first record may also be
those of compacted records or transaction markers, from which a consumer must be able to continue.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

from msgspec import Raw, msgpack
from xxhash import xxh3_64_digest

from corfu.archiver.stores.store import BadFileError
from corfu.messages import StoredFile

from .manifest import MANIFEST, PartitionKey

_HEAD = struct.pack("<8sH", b"CORFUSTA", 1)
_DIGEST_BYTES = 8


def starts_name(manifest: str) -> str:
    """Return the name of a manifest's starts file."""
    return manifest.removesuffix(MANIFEST) + "starts"


def encode_starts(manifest: StoredFile, starts: Mapping[PartitionKey, int] | Raw) -> bytes:
    """Return the content of a manifest's starts file. The starts may already be encoded."""
    data = _HEAD + msgpack.encode(starts)
    return data + xxh3_64_digest(data, manifest.digest)


def decode_starts(manifest: StoredFile, data: bytes) -> dict[PartitionKey, int]:
    """Decode a starts file. Raises BadFileError if it is damaged, or of another manifest."""
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if not body.startswith(_HEAD) or xxh3_64_digest(body, manifest.digest) != digest:
        raise BadFileError(starts_name(manifest.name), "is damaged, or has an unknown version")
    return msgpack.decode(body[len(_HEAD) :], type=dict[PartitionKey, int])

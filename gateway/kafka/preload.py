"""Compiles the codecs of the requests that clients send first, before the gateway listens.

Each codec takes about 5 ms at its first use, during which the gateway serves nobody. After a
restart, all clients would wait for these in turn.
"""

from __future__ import annotations

from msgspec import Struct

from . import messages as m
from . import wire

_FIRST_REQUESTS: list[tuple[type[m.Request], type[Struct], tuple[int, ...]]] = [
    (m.ApiVersionsRequest, m.ApiVersionsResponse, (3, 4)),
    (m.MetadataRequest, m.MetadataResponse, (13,)),
    (m.FindCoordinatorRequest, m.FindCoordinatorResponse.Coordinator, (2,)),
    (m.FindCoordinatorRequest, m.FindCoordinatorResponse, (6,)),
    (m.ListOffsetsRequest, m.ListOffsetsResponse, (7, 10)),
]
"""The versions that librdkafka uses, and the newest ones. All versions would delay the start."""


def preload_codecs() -> None:
    """Compile the codecs of `_FIRST_REQUESTS`."""
    for request, response, versions in _FIRST_REQUESTS:
        for version in versions:
            wire.compile_codec(request, response, version)

"""The rule that decides whether a server, a gateway or a console may listen beyond loopback.

Rule `closed-by-default`. No I/O: `corfu/runtime/listen_check.py` applies it when a process starts.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping

from msgspec import Struct

from corfu.cluster.addresses import LOOPBACK_HOSTS, is_loopback
from corfu.types import Address

POLICY_COUNTER = "listen_policy"
"""A replica's counter with its `ListenPolicy`."""

_NAMED_MAX = 8


class Exposure(enum.IntEnum):
    """What a listener beyond loopback lacks, without the operator's consent."""

    NO_KEYS = 0
    NO_TLS = 1
    S3_OVER_HTTP = 2


ExposedListener = tuple[Exposure, str]
"""What a listener lacks, and its description."""


class ListenPolicy(enum.IntFlag):
    """The consent that a cluster gives to all its processes."""

    CLOSED = 0
    OPEN = 1
    """The operator has chosen to run the cluster without keys."""
    UPGRADING = 2
    """An earlier release has created the cluster, and `corfu sequencer upgrade` has not run."""

    @classmethod
    def from_counts(cls, counts: Mapping[str, int]) -> ListenPolicy:
        """Return a replica's policy. A replica of release 0.6 has no counter for it."""
        return cls(counts.get(POLICY_COUNTER, cls.UPGRADING))


class ListenAddress(Struct, frozen=True, kw_only=True):
    """An address at which a process, or the S3 store that it writes to, listens.

    Attributes:
        role: The kind of process, such as "Kafka gateway".
        has_key: Whether the process has a key, and so can check those of its clients.
        is_encrypted: Whether it uses TLS. The datagrams of a server with a key always count.
        is_open: Whether the operator has given `--open`.
        allows_plaintext: Whether the operator has given `--plaintext`, or `AWS_ALLOW_HTTP`.
        without_tls: Its exposure if it has a key but no encryption.
    """

    role: str
    address: Address
    has_key: bool
    is_open: bool
    is_encrypted: bool = True
    allows_plaintext: bool = False
    without_tls: Exposure = Exposure.NO_TLS


def exposure_of(
    endpoint: ListenAddress, policy: ListenPolicy = ListenPolicy.CLOSED
) -> Exposure | None:
    """Return what an endpoint lacks, or None if it may listen.

    Only a cluster that is `UPGRADING` runs an endpoint that lacks something, and is then degraded.
    """
    if is_loopback(endpoint.address) or endpoint.address.host in LOOPBACK_HOSTS:
        return None
    if not endpoint.has_key:
        return None if endpoint.is_open or ListenPolicy.OPEN in policy else Exposure.NO_KEYS
    return None if endpoint.is_encrypted or endpoint.allows_plaintext else endpoint.without_tls


def refusal_text(endpoint: ListenAddress, exposure: Exposure) -> str:
    """Return why an endpoint may not listen, with the remedy."""
    if exposure is Exposure.S3_OVER_HTTP:
        return _PROBLEMS[exposure].format(f"the {endpoint.role} at {endpoint.address}")
    subject = f"other machines can reach the {endpoint.role} at {endpoint.address}"
    if exposure is Exposure.NO_KEYS:
        return (
            f"{subject}, and without keys they can read and delete the log: give it a key with "
            "--key (see corfu key --help), or add --open if that is intended"
        )
    return (
        f"{subject}, so records and credentials would cross the network unencrypted: add "
        "--tls-cert, or --plaintext if the network itself is encrypted"
    )


_PROBLEMS = {
    Exposure.NO_KEYS: "without keys, other machines can read and delete the log through {}: "
    "require keys (see corfu key --help). If that is intended, set keys = false in the cluster "
    "file and run corfu deploy apply, or restart these processes with --open",
    Exposure.NO_TLS: "records and credentials cross the network unencrypted through {}: set "
    "tls = true in the cluster file and run corfu deploy apply, or restart these processes with "
    "--tls-cert. If that is intended, use tls = false or --plaintext instead",
    Exposure.S3_OVER_HTTP: "records cross the network unencrypted to {}: start the process with "
    "an https:// endpoint, or with AWS_ALLOW_HTTP=true if the network itself is encrypted",
}


def exposure_problems(listeners: Iterable[ExposedListener]) -> list[str]:
    """Return a problem for each kind of exposure among those that the replicas list."""
    listed, problems = sorted({*listeners}), []
    for exposure, text in _PROBLEMS.items():
        if found := [name for kind, name in listed if kind is exposure]:
            more = f" and {len(found) - _NAMED_MAX} more" if len(found) > _NAMED_MAX else ""
            problems.append(text.format(", ".join(found[:_NAMED_MAX]) + more))
    return problems

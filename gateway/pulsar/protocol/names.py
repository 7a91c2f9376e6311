"""Pulsar's topic names, and the streams that they map to. No I/O.

`public/default/x` is the stream `x`, and any other `tenant/namespace/x` is `tenant.namespace.x`.
Two names can map to one stream. If Pulsar has created it, the catalog refuses the other name.

Pulsar allows more names than streams have. The stream of such a name has `xHH` for each other byte,
is cut to fit, and ends in a digest of the whole name. The catalog stores the original.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import NamedTuple

from corfu.messages import name_problem

from .errors import PulsarError, ServerError, not_allowed

DEFAULT_NAMESPACE = "public/default"
NO_PARTITION = -1

NAME_BYTES_MAX = 2048
"""The limit on the name of a namespace, a topic in it, a producer, a consumer or a subscription."""

_SCHEME = "persistent"
_PARTITION = re.compile(r"(.+)-partition-(0|[1-9][0-9]{0,8})", re.DOTALL)
_NAMESPACE = re.compile(r"[-=:.\w]+/[-=:.\w]+", re.ASCII)
_NAMESPACE_RULE = f"at most {NAME_BYTES_MAX:,} letters, digits, '.', '_', '-', '=' or ':'"
_ESCAPED_BYTE = re.compile(rb"[^-.\w]")
_DIGEST_DIGITS = 16
_ESCAPED_CHARACTERS_MAX = 232
"""With a hyphen and the digest, this is the length of the longest stream name."""


class TopicName(NamedTuple):
    """A topic, or one partition of it.

    Attributes:
        namespace: `tenant/namespace`.
        local: The name within the namespace, without a partition suffix.
        partition: The partition index, or NO_PARTITION.
    """

    namespace: str
    local: str
    partition: int = NO_PARTITION

    @property
    def stream(self) -> str:
        """The name of the stream that holds all partitions of the topic."""
        return _stream_name(self.namespace, self.local)

    @property
    def stored_local(self) -> str | None:
        """`local` if the stream's name is escaped, so that the catalog must store it; else None."""
        return self.local if name_problem(_joined(self.namespace, self.local)) else None

    @property
    def base(self) -> TopicName:
        """The name without its partition."""
        return TopicName(self.namespace, self.local)

    def with_partition(self, partition: int) -> TopicName:
        """Return the name of one of the topic's partitions."""
        return TopicName(self.namespace, self.local, partition)

    def __str__(self) -> str:
        suffix = "" if self.partition == NO_PARTITION else f"-partition-{self.partition}"
        return f"{_SCHEME}://{self.namespace}/{self.local}{suffix}"


def parse_topic(text: str) -> TopicName:
    """Parse `x`, `tenant/namespace/x` or `persistent://tenant/namespace/x`. Raises PulsarError."""
    scheme, has_scheme, path = text.rpartition("://")
    if scheme == "non-persistent":
        raise not_allowed(f"non-persistent topics are not supported: use {_SCHEME}://{path[:300]}")
    parts = path.split("/")
    if len(parts) == 1 and not has_scheme:
        parts = [*DEFAULT_NAMESPACE.split("/"), path]
    if len(parts) != 3 or not all(parts) or (has_scheme and scheme != _SCHEME):
        raise _invalid(text, f"expected TOPIC or {_SCHEME}://TENANT/NAMESPACE/TOPIC")
    name = TopicName(f"{parts[0]}/{parts[1]}", parts[2])
    if match := _PARTITION.fullmatch(name.local):
        name = TopicName(name.namespace, match[1], int(match[2]))
    if not _is_namespace(name.namespace):
        raise _invalid(text, f"its tenant and namespace may have {_NAMESPACE_RULE}")
    if name.local.isspace() or len(name.local.encode()) > NAME_BYTES_MAX:
        raise _invalid(text, f"it must not be blank, and has at most {NAME_BYTES_MAX:,} bytes")
    if _PARTITION.fullmatch(name.local):
        raise _invalid(text, "a partition cannot have partitions")
    return name


def checked_namespace(text: str) -> str:
    """Return `text` if it is a valid `tenant/namespace`, or raise PulsarError."""
    if not _is_namespace(text):
        raise not_allowed(
            f"invalid namespace {text[:300]!r}: expected TENANT/NAMESPACE, of {_NAMESPACE_RULE}"
        )
    return text


def stream_prefix(namespace: str) -> str:
    """Return the prefix of the streams of a namespace, or of a tenant, for the check of rights."""
    return _escaped(_joined(namespace, ""))


def topic_of_stream(stream: str, namespace: str | None = None) -> TopicName | None:
    """Return a stream's topic in `namespace`, which by default follows from the stream's name.

    Returns None if the stream's name would be parsed as that of a partition.
    """
    if namespace is None:
        parts = stream.split(".", 2)
        namespace = "/".join(parts[:2]) if len(parts) == 3 and all(parts) else DEFAULT_NAMESPACE
    local = stream if namespace == DEFAULT_NAMESPACE else stream[len(namespace) + 1 :]
    return None if _PARTITION.fullmatch(local) else TopicName(namespace, local)


def _is_namespace(text: str) -> bool:
    return len(text) <= NAME_BYTES_MAX and _NAMESPACE.fullmatch(text) is not None


def _joined(namespace: str, local: str) -> str:
    return local if namespace == DEFAULT_NAMESPACE else f"{namespace.replace('/', '.')}.{local}"


def _escaped(text: str) -> str:
    # An escape with a separator would give `shop:x` to the tenant that owns `shop_*` or `shop-*`.
    return _ESCAPED_BYTE.sub(lambda match: b"x%02X" % match[0][0], text.encode()).decode()


@lru_cache(maxsize=4096)
def _stream_name(namespace: str, local: str) -> str:
    """It is cached, because the rights of every command are checked on it."""
    if not name_problem(joined := _joined(namespace, local)):
        return joined
    digest = hashlib.sha256(f"{namespace}/{local}".encode()).hexdigest()
    return f"{_escaped(joined)[:_ESCAPED_CHARACTERS_MAX]}-{digest[:_DIGEST_DIGITS]}"


def _invalid(text: str, why: str) -> PulsarError:
    return PulsarError(ServerError.INVALID_TOPIC_NAME, f"invalid topic name {text[:300]!r}: {why}")

"""Pulsar's topic names, and the streams that they map to. No I/O.

`public/default/x` is the stream `x`, and any other `tenant/namespace/x` is `tenant.namespace.x`.
Two names can map to one stream. The catalog records the first that is used, and refuses the other.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from corfu.messages import name_problem

from .errors import PulsarError, ServerError, not_allowed

DEFAULT_NAMESPACE = "public/default"
NO_PARTITION = -1

_SCHEME = "persistent"
_PARTITION = re.compile(r"(.+)-partition-(0|[1-9][0-9]{0,8})")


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
        if self.namespace == DEFAULT_NAMESPACE:
            return self.local
        return f"{self.namespace.replace('/', '.')}.{self.local}"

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
    if problem := name_problem(name.stream):
        raise _invalid(text, problem)
    if _PARTITION.fullmatch(name.local):
        raise _invalid(text, "a partition cannot have partitions")
    return name


def checked_namespace(text: str) -> str:
    """Return `text` if it is a valid `tenant/namespace`, or raise PulsarError."""
    parts = text.split("/")
    if len(parts) != 2 or any(map(name_problem, parts)):
        raise not_allowed(
            f"invalid namespace {text[:300]!r}: expected TENANT/NAMESPACE, of letters, digits, "
            "'.', '_' or '-'"
        )
    return text


def topic_of_stream(stream: str, namespace: str | None = None) -> TopicName | None:
    """Return a stream's topic in `namespace`, which by default follows from the stream's name.

    Returns None if the stream's name would be parsed as that of a partition.
    """
    if namespace is None:
        parts = stream.split(".", 2)
        namespace = "/".join(parts[:2]) if len(parts) == 3 and all(parts) else DEFAULT_NAMESPACE
    local = stream if namespace == DEFAULT_NAMESPACE else stream[len(namespace) + 1 :]
    return None if _PARTITION.fullmatch(local) else TopicName(namespace, local)


def _invalid(text: str, why: str) -> PulsarError:
    return PulsarError(ServerError.INVALID_TOPIC_NAME, f"invalid topic name {text[:300]!r}: {why}")

"""Helpers that the metadata and config handlers share: topic lookup and error reporting."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Protocol

from corfu.errors import CorfuError, UnavailableError
from corfu.gateway.core.failures import is_temporary
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.topics import Topic

_REPLICAS_MAX = 3
"""The maximum number of gateways that are listed as a partition's replicas."""

_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


class _Result(Protocol):
    error_code: Code
    error_message: str | None


@contextlib.contextmanager
def report_errors(result: _Result | None = None) -> Iterator[None]:
    """Record a rejection or a lasting failure as the error of one result of an admin response.

    Without a `result`, the whole request is rejected. A temporary failure is raised, which closes
    the connection: admin clients then repeat the request, which they do not after a timeout code.
    """
    try:
        yield
    except (RefusedError, UnavailableError) as error:
        if is_temporary(error):
            raise
        code = error.code if isinstance(error, RefusedError) else Code.REQUEST_TIMED_OUT
        if result is None:
            raise RefusedError(code, str(error)) from error
        result.error_code, result.error_message = code, str(error)


def is_topic_name(name: str) -> bool:
    """Return True if `name` is a valid Kafka topic name."""
    return bool(_NAME.fullmatch(name)) and name not in (".", "..")


@contextlib.contextmanager
def report_controller_errors(result: _Result | None = None) -> Iterator[None]:
    """Like `report_errors`, for the requests that admin clients repeat after NOT_CONTROLLER."""
    with report_errors(result):
        try:
            yield
        except CorfuError as error:
            if not is_temporary(error):
                raise
            raise RefusedError(Code.NOT_CONTROLLER, str(error)) from error


def check_topic_name(name: str) -> None:
    """Raise RefusedError unless `name` is a valid Kafka topic name."""
    if not is_topic_name(name):
        text = "a topic name must be 1 to 249 letters, digits, '.', '_' or '-', and not . or .."
        raise RefusedError(Code.INVALID_TOPIC_EXCEPTION, text)


def require_topic(broker: Broker, name: str) -> Topic:
    """Return the topic with this name, or raise RefusedError."""
    if (topic := broker.state.topic(name)) is None:
        raise RefusedError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name}")
    return topic


def listed_replicas(broker: Broker) -> int:
    """Return the replication factor to report. Clients ask for the same one for their topics."""
    chains = broker.log.internals.backend.cluster.layout.open_segment.chains
    return max(1, min(_REPLICAS_MAX, len(broker.live_nodes), *map(len, chains)))

"""An authenticated admin request, as its handler sees it."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import TypeVar

import msgspec
from msgspec import Struct

from corfu.gateway.core.http_exchange import HttpError
from corfu.gateway.core.pulsar_rows import TopicRow
from corfu.gateway.pulsar.authentication import PulsarCaller
from corfu.gateway.pulsar.protocol.names import TopicName, checked_namespace, parse_topic
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.catalog import topic_not_found

T = TypeVar("T")

CLUSTER = "standalone"
"""The name of the only Pulsar cluster."""


class AdminResponse(Struct, frozen=True):
    """A response that is not a handler's result as JSON. Header values are printable ASCII."""

    body: bytes = b""
    headers: Mapping[str, str] = {}
    status: HTTPStatus = HTTPStatus.OK


class AdminCall(Struct, frozen=True):
    """One request. `path` holds the decoded variables of its route."""

    service: PulsarService
    caller: PulsarCaller
    path: Mapping[str, str]
    query: Mapping[str, str]
    body: bytes

    @property
    def namespace(self) -> str:
        """The `tenant/namespace` in the path. Raises PulsarError if it is invalid."""
        return checked_namespace(f"{self.path['tenant']}/{self.path['namespace']}")

    @property
    def topic(self) -> TopicName:
        """The topic or partition in the path. Raises PulsarError if its name is invalid."""
        return parse_topic(f"persistent://{self.namespace}/{self.path['topic']}")

    def flag(self, name: str) -> bool:
        """Return True if a query parameter is `true`."""
        return self.query.get(name, "").lower() == "true"

    def number(self, variable: str) -> int:
        """Return a variable of the path as a signed 64-bit integer. Raises HttpError."""
        text = self.path[variable]
        digits = text.removeprefix("-")
        if not (digits.isdecimal() and len(digits) < 20 and int(digits) < 2**63):
            raise HttpError(HTTPStatus.BAD_REQUEST, f"{variable} is not a number: {text[:40]!r}")
        return int(text)

    def json(self, type_: type[T], default: T | None = None) -> T:
        """Decode the body. `default` stands for an empty or null one. Raises HttpError."""
        if default is not None and self.body.strip() in (b"", b"null"):
            return default
        try:
            return msgspec.json.decode(self.body, type=type_)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"invalid JSON body: {error}") from error

    async def find_topic(self) -> TopicRow:
        """Return the path's topic. Raises PulsarError if it or the partition is missing."""
        row = await self.service.find(self.topic)
        if self.topic.partition >= row.partitions:
            raise topic_not_found(self.topic)
        return row


def not_found(what: str) -> HttpError:
    """Return the error for something that does not exist."""
    return HttpError(HTTPStatus.NOT_FOUND, f"{what} does not exist")


def conflict(message: str) -> HttpError:
    """Return the error for a request that the current state does not allow."""
    return HttpError(HTTPStatus.CONFLICT, message)


def precondition_failed(message: str) -> HttpError:
    """Return the error for an unusable value."""
    return HttpError(HTTPStatus.PRECONDITION_FAILED, message)

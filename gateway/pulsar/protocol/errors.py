"""The errors that the gateway reports to Pulsar clients."""

from __future__ import annotations

import enum

from corfu.errors import PortableError


class ServerError(enum.IntEnum):
    """Pulsar's error codes, from which a client chooses its exception and whether to retry."""

    METADATA_ERROR = 1
    AUTHENTICATION_ERROR = 3
    AUTHORIZATION_ERROR = 4
    CONSUMER_BUSY = 5
    SERVICE_NOT_READY = 6
    CHECKSUM_ERROR = 9
    TOPIC_NOT_FOUND = 11
    SUBSCRIPTION_NOT_FOUND = 12
    CONSUMER_NOT_FOUND = 13
    TOO_MANY_REQUESTS = 14
    PRODUCER_BUSY = 16
    INVALID_TOPIC_NAME = 17
    INCOMPATIBLE_SCHEMA = 18
    CONSUMER_ASSIGN_ERROR = 19
    NOT_ALLOWED_ERROR = 22
    PRODUCER_FENCED = 25


class PulsarError(PortableError):
    """A refused or failed request. Its code and text are sent to the client."""

    def __init__(self, code: ServerError, message: str) -> None:
        super().__init__(message)
        self.code = code


class ProtocolError(Exception):
    """A client has violated the protocol, so its connection must be closed."""


def not_allowed(message: str) -> PulsarError:
    """Return the error for an invalid or unsupported request. Clients do not retry it."""
    return PulsarError(ServerError.NOT_ALLOWED_ERROR, message)


def not_ready(message: str) -> PulsarError:
    """Return the error after which a client looks the topic up again and retries."""
    return PulsarError(ServerError.SERVICE_NOT_READY, message)

"""The errors that the gateway reports to Kinesis clients."""

from __future__ import annotations

import enum

from corfu.errors import PortableError


class ErrorType(enum.StrEnum):
    """The `__type` of an error response, from which an SDK chooses its exception class."""

    ACCESS_DENIED = "AccessDeniedException"
    DRY_RUN = "DryRunOperationException"
    INCOMPLETE_SIGNATURE = "IncompleteSignatureException"
    INTERNAL_FAILURE = "InternalFailureException"
    INVALID_ARGUMENT = "InvalidArgumentException"
    INVALID_SIGNATURE = "InvalidSignatureException"
    IN_USE = "ResourceInUseException"
    LIMIT_EXCEEDED = "LimitExceededException"
    MISSING_AUTHENTICATION = "MissingAuthenticationTokenException"
    NOT_FOUND = "ResourceNotFoundException"
    REQUEST_TIMEOUT = "RequestTimeoutException"
    SERIALIZATION = "SerializationException"
    THROUGHPUT_EXCEEDED = "ProvisionedThroughputExceededException"
    UNKNOWN_OPERATION = "UnknownOperationException"
    UNRECOGNIZED_CLIENT = "UnrecognizedClientException"
    VALIDATION = "ValidationException"

    @property
    def status(self) -> int:
        """The HTTP status. All SDKs retry after 500 and 503, but boto3 does not after 408."""
        return {ErrorType.INTERNAL_FAILURE: 500, ErrorType.REQUEST_TIMEOUT: 503}.get(self, 400)


class KinesisError(PortableError):
    """A refused or failed request. Its text is sent to the client."""

    def __init__(self, type_: ErrorType, message: str) -> None:
        super().__init__(message)
        self.type = type_


def invalid_argument(message: str) -> KinesisError:
    """Return the error for a well-formed request with an unusable value."""
    return KinesisError(ErrorType.INVALID_ARGUMENT, message)


def not_found(what: str) -> KinesisError:
    """Return the error for a missing stream, shard or consumer."""
    return KinesisError(ErrorType.NOT_FOUND, f"{what} not found")


def check_limit(count: int, limit: int, what: str) -> None:
    """Raise KinesisError if a change would give a stream more than `limit` of something."""
    if count > limit:
        text = f"a stream has at most {limit:,} {what}, and this one would have {count:,}"
        raise KinesisError(ErrorType.LIMIT_EXCEEDED, text)

"""What a handler knows about a request besides its body: the caller, the encoding and the ARNs."""

from __future__ import annotations

from msgspec import Struct

from corfu.cluster.rights import Operation, QuotaKind
from corfu.gateway.core.callers import GatewayCaller

from .encodings import BodyEncoding
from .errors import ErrorType, KinesisError, invalid_argument
from .requests import StreamRequest

ACCOUNT = "000000000000"
DEFAULT_REGION = "us-east-1"

KinesisReply = dict[str, object]


class KinesisCaller(GatewayCaller):
    """The rights and quotas of a Kinesis client."""

    def delay_s(self, kind: QuotaKind) -> float:
        """Return the time until the caller is within its quota again."""
        if (principal := self.principal) is None:
            return 0.0
        return (principal.produce if kind is QuotaKind.PRODUCE else principal.fetch).delay_s()

    def charge(self, kind: QuotaKind, size_bytes: int) -> None:
        """Count bytes against a quota."""
        if self.principal is None:
            return
        if kind is QuotaKind.PRODUCE:
            self.principal.charge_produce(size_bytes)
        else:
            self.principal.charge_fetch(size_bytes)

    def _refusal(self, text: str, *, is_temporary: bool) -> KinesisError:
        type_ = ErrorType.INTERNAL_FAILURE if is_temporary else ErrorType.ACCESS_DENIED
        return KinesisError(type_, text)


class KinesisCall(Struct, frozen=True):
    """One authenticated request. Its requests to the cluster must end by `deadline`."""

    caller: KinesisCaller
    encoding: BodyEncoding
    region: str
    deadline: float

    def stream_arn(self, name: str) -> str:
        """Return a stream's ARN, in the caller's region."""
        return f"arn:aws:kinesis:{self.region}:{ACCOUNT}:stream/{name}"

    def authorized_name(self, request: StreamRequest, operation: Operation) -> str:
        """Return the name of a request's stream, if the caller may perform the operation on it."""
        name, arn = request.stream_name, request.stream_arn
        if arn is not None:
            in_arn = resource_of(arn)
            if name not in (None, in_arn):
                raise invalid_argument(f"StreamName is {name}, but StreamARN names {in_arn}")
            name = in_arn
        if name is None:
            raise invalid_argument("the request needs a StreamName or a StreamARN")
        self.caller.require(operation, name)
        return name

    def authorized_arn(self, arn: str | None, operation: Operation) -> str:
        """Like `authorized_name`, for a request that has only an ARN."""
        return self.authorized_name(StreamRequest(stream_arn=arn), operation)

    def check_quota(self, kind: QuotaKind) -> None:
        """Raise KinesisError if the caller has exceeded a quota."""
        if delay_s := self.caller.delay_s(kind):
            text = f"this key has exceeded its {kind} quota: try again in {delay_s:.1f} s"
            raise KinesisError(ErrorType.THROUGHPUT_EXCEEDED, text)


def resource_of(arn: str) -> str:
    """Return what follows `stream/` in a validated ARN. The region and the account are ignored."""
    return arn.split(":", 5)[5].removeprefix("stream/")


def end_dry_run(is_dry_run: bool | None) -> None:
    """End a valid request that has `DryRun`, with the error that reports its success."""
    if is_dry_run:
        raise KinesisError(ErrorType.DRY_RUN, "the request would have succeeded, but DryRun is set")

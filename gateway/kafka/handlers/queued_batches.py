"""The items in a partition's queue of batches, and the Produce requests that wait for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar

from msgspec import Struct

from corfu.core.steps import finish
from corfu.formats.labels import BatchLabel
from corfu.gateway.kafka.broker.full_disk import FULL_DISK_TEXT
from corfu.gateway.kafka.broker.writer import LabelledBatch
from corfu.gateway.kafka.messages import Buffer, EncodedResponses, ProduceRequest, ProduceResponse
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import NO_TIME
from corfu.gateway.kafka.wire import RequestHeader, write_response

if TYPE_CHECKING:
    from corfu.fastpath._native import PlainRequests

RECORD_ERRORS_MAX = 10_000
"""Limit on the rejected records that one response lists."""


class BadRecordsError(RefusedError):
    """A batch is rejected because of the records at `indexes`."""

    def __init__(self, code: Code, text: str, indexes: list[int]) -> None:
        super().__init__(code, text)
        self.indexes = indexes


class PendingProduce(Struct):
    """A Produce request in progress.

    `left` counts its batches that have no result yet, plus one until all have been queued.
    `expanded_bytes` is what its compressed batches have expanded to so far, valid or not.
    """

    done: asyncio.Future[ProduceResponse]
    response: ProduceResponse
    left: int = 1
    record_errors_left: int = RECORD_ERRORS_MAX
    expanded_bytes: int = 0

    def count_down(self) -> None:
        """Subtract one from `left`, and respond if nothing is left."""
        self.left -= 1
        if not self.left and not self.done.done():
            self.done.set_result(self.response)

    def refuse(
        self,
        response: ProduceResponse.Partition,
        error: RefusedError,
        recording: asyncio.Task[bool] | None,
    ) -> None:
        """Answer an invalid batch, but not before `recording` has put the refusal in the log."""
        response.error_code, response.error_message = error.code, error.text
        if isinstance(error, BadRecordsError):
            indexes = error.indexes[: self.record_errors_left]
            self.record_errors_left -= len(indexes)
            response.record_errors = [ProduceResponse.RecordError(n, error.text) for n in indexes]

        def recorded(task: asyncio.Task[bool]) -> None:
            if task.cancelled() or not task.result():
                # The client sends the batch again, so that the refusal can be recorded then.
                response.error_code, response.record_errors = Code.NOT_LEADER_OR_FOLLOWER, ()
            self.count_down()

        if recording is not None:
            self.left += 1
            recording.add_done_callback(recorded)


class QueuedBatch(Struct):
    """A batch awaiting its result. `is_caught_up`: the state has caught up since it arrived."""

    label: BatchLabel
    batch: bytes | memoryview
    """The only copy or a view of the request, so that it needs only the memory that is reserved."""
    response: ProduceResponse.Partition
    pending: PendingProduce
    expanded_bytes: int = 0
    """The decompressed size of a compressed batch, or else 0."""
    is_caught_up: bool = False
    on_complete: Callable[[], None] | None = None

    @property
    def batches(self) -> Sequence[LabelledBatch]:
        """See `QueuedRun`."""
        return ((self.label, self.batch),)

    @property
    def size(self) -> int:
        """See `QueuedRun`."""
        return self.label.size

    def split(self) -> list[QueuedBatch]:
        """See `QueuedRun`."""
        return [self]

    def complete(self, result: int | Code) -> None:
        """Put the batch's first offset or error code into the response."""
        set_result(self.response, result)
        if self.on_complete is not None:
            self.on_complete()
        self.pending.count_down()


class QueuedRun(Struct):
    """The batches of plain requests. If the first is new and valid, so are the others.

    Attributes:
        label: The label of the first batch.
        size: The total size of the batches.
    """

    label: BatchLabel
    batches: Sequence[LabelledBatch]
    size: int
    requests: PlainRequests
    log_start_offset: int
    done: asyncio.Future[EncodedResponses]
    expanded_bytes: ClassVar[int] = 0
    """See `QueuedBatch`. Plain requests are not compressed."""

    def complete(self, offsets: Sequence[int]) -> None:
        """Answer all requests with the first offsets of their batches."""
        self._respond(self.requests.write_responses(offsets, self.log_start_offset))

    def split(self) -> list[QueuedBatch]:
        """Return the batches, which then get their results separately. Call it only once."""
        name, number = self.requests.partition
        start = self.log_start_offset
        responses = [
            ProduceResponse.Partition(number, log_start_offset=start) for _ in self.batches
        ]
        whole = ProduceResponse([ProduceResponse.Topic(name, [each]) for each in responses])
        pending = PendingProduce(self.done.get_loop().create_future(), whole, len(responses))
        pending.done.add_done_callback(self._respond_separately)
        pairs = zip(self.batches, responses, strict=True)
        return [QueuedBatch(label, batch, response, pending) for (label, batch), response in pairs]

    def _respond_separately(self, whole: asyncio.Future[ProduceResponse]) -> None:
        frames: list[Buffer] = []
        for fields, topic in zip(self.requests.headers, whole.result().responses, strict=True):
            header = RequestHeader(ProduceRequest.api_key, *fields, "", 0)
            frames += finish(write_response(ProduceRequest, header, ProduceResponse([topic])))
        self._respond(b"".join(frames))

    def _respond(self, frames: bytes) -> None:
        if not self.done.cancelled():
            self.done.set_result(EncodedResponses(frames))


_COPY_TEXT = (
    "the topic is a copy that only its mirror writes: produce to the original, or fail over with "
    "corfu mirror promote"
)

QueuedItem = QueuedBatch | QueuedRun


def set_result(response: ProduceResponse.Partition, result: int | Code) -> None:
    """Put a batch's first offset or error code into its response."""
    if isinstance(result, Code):
        response.error_code, response.log_append_time_ms = result, NO_TIME
        if result is Code.KAFKA_STORAGE_ERROR:
            response.error_message = FULL_DISK_TEXT
        elif result is Code.POLICY_VIOLATION:
            response.error_message = _COPY_TEXT
    else:
        response.base_offset = result

"""OpenTelemetry spans of the calls on a log."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import corfu
from corfu.api.telemetry import trace_calls
from corfu.client.log_client import LogClient
from corfu.errors import NotAppendedError, UnwrittenError, UsageError
from corfu.messages import GetToken, Message
from corfu.types import Address, Offset, Position
from tests.unit.corfu.client_world import DROP, Drop, FakeCluster, run


class Spans:
    """The exported spans, by call name."""

    def __init__(self) -> None:
        self.provider = TracerProvider(shutdown_on_exit=False)
        self._exporter = InMemorySpanExporter()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("test")

    def take(self) -> list[ReadableSpan]:
        found = list(self._exporter.get_finished_spans())
        self._exporter.clear()
        return found


@pytest.fixture
def spans() -> Spans:
    return Spans()


def own(span: ReadableSpan) -> dict[str, object]:
    """Return a span's attributes, without those that all spans of its log share."""
    general = {"system", "operation.name", "operation.type", "destination.name", "client.id"}
    found = {name.removeprefix("messaging."): value for name, value in span.attributes.items()}
    return {name: value for name, value in found.items() if name not in general}


async def test_each_call_makes_a_span_within_that_of_its_caller(
    tmp_path: Path, spans: Spans
) -> None:
    async with corfu.local(tmp_path, tracing=spans.provider) as log:
        with spans.tracer.start_as_current_span("caller") as caller:
            position = await log.append(b"hello")
            await log.append_many([b"one", b"two"])
            await log.read(position)
            await log.read(1)
            await log.tail()
            await log.fill(1)
            await log.seek(0)
            await log.trim(1)
        *found, _ = spans.take()
        assert [(span.name, own(span)) for span in found] == [
            (f"append {tmp_path}", {"corfu.offset": 0}),
            (f"append_many {tmp_path}", {"corfu.offset": 1, "batch.message_count": 2}),
            (f"read {tmp_path}", {"corfu.offset": 0, "message.body.size": 5}),
            (f"read {tmp_path}", {"corfu.offset": 1, "batch.message_count": 2}),
            (f"tail {tmp_path}", {"corfu.offset": 2}),
            (f"fill {tmp_path}", {"corfu.offset": 1, "corfu.state": "DATA"}),
            (f"seek {tmp_path}", {"corfu.offset": 0}),
            (f"trim {tmp_path}", {"corfu.offset": 1}),
        ]
        assert {span.parent.span_id for span in found} == {caller.get_span_context().span_id}
        assert {span.attributes["messaging.client.id"] for span in found} == {log.client_id}
        assert found[0].attributes["messaging.system"] == "corfu"
        assert found[0].attributes["messaging.operation.type"] == "send"
        assert [span.kind for span in found[1:3]] == [SpanKind.CLIENT, SpanKind.CONSUMER]


async def test_failed_call_notes_its_error(tmp_path: Path, spans: Spans) -> None:
    async with corfu.local(tmp_path, tracing=spans.provider) as log:
        with pytest.raises(UnwrittenError):
            await log.read(5)
        (span,) = spans.take()
        assert span.status.status_code is StatusCode.ERROR
        assert own(span) == {"corfu.offset": 5, "error.type": "UnwrittenError"}
        assert [event.name for event in span.events] == ["exception"]


async def test_records_submitted_together_share_a_span(tmp_path: Path, spans: Spans) -> None:
    async with corfu.local(tmp_path, tracing=spans.provider) as log:
        submitted = [log.submit(data) for data in (b"12", "12", "é")]
        with spans.tracer.start_as_current_span("caller") as caller:
            submitted.append(log.submit(b"other caller"))
        assert [await each for each in submitted] == [Position(Offset(0), n) for n in range(4)]
        assert all(each.done() for each in submitted)
        log.submit(b"when it closes")
    _, first, second, last = spans.take()
    assert own(first) == {"batch.message_count": 3, "message.body.size": 6, "corfu.offset": 0}
    assert second.parent.span_id == caller.get_span_context().span_id
    assert own(last)["corfu.offset"] == 1


@pytest.mark.usefixtures("each_way")
def test_failure_of_a_submitted_record_is_noted_and_still_the_programs(spans: Spans) -> None:
    async def silent(_: Address, message: Message) -> Drop | None:
        return DROP if isinstance(message, GetToken) else None

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        trace_calls(log, "log", spans.provider)
        position = await log.append(b"x")
        (span,) = spans.take()
        assert own(span) == {"corfu.offset": position.offset, "corfu.epoch": 1}
        cluster.script = silent
        awaited = log.submit(b"a", timeout=0.5)
        with pytest.raises(NotAppendedError):
            await awaited
        del awaited
        await asyncio.sleep(1)
        log.submit(b"b", timeout=0.5)
        await asyncio.sleep(1)
        log.submit(b"c", timeout=0.5)
        late = log.submit(b"d", timeout=0.5)
        late.add_done_callback(lambda done: done.exception())
        with pytest.raises(NotAppendedError, match="2 submitted records are not confirmed"):
            await log.close()
        found = spans.take()
        assert [span.attributes["error.type"] for span in found] == ["NotAppendedError"] * 3

    run(test)


@pytest.mark.more
def test_log_without_an_event_loop_has_the_callers_span_for_parent(
    tmp_path: Path, spans: Spans
) -> None:
    with corfu.sync.local(tmp_path, tracing=spans.provider) as log:
        with spans.tracer.start_as_current_span("caller") as caller:
            log.append(b"x")
            log.submit(b"y").result()
            log.read(0)
        found = spans.take()[:-1]
    assert [span.name.partition(" ")[0] for span in found] == ["append", "append", "read"]
    assert {span.parent.span_id for span in found} == {caller.get_span_context().span_id}


@pytest.mark.more
async def test_tracing_goes_to_the_programs_provider_if_none_is_given(tmp_path: Path) -> None:
    async with corfu.local(tmp_path, tracing=True) as log:
        # Without a provider, nothing is recorded and all calls work.
        assert await log.append(b"x") == (0, 0)
        assert not trace.get_current_span().is_recording()


@pytest.mark.more
def test_invalid_tracing_argument_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="TracerProvider"):
        corfu.local(tmp_path, tracing="yes")
    script = """
import sys
sys.modules["opentelemetry"] = None
import corfu
with corfu.sync.local(sys.argv[1]) as log:
    log.append(b"x")
try:
    corfu.connect("127.0.0.1:1", tracing=True)
except corfu.UsageError as error:
    print(error)
"""
    result = subprocess.run(
        [sys.executable, "-c", script, tmp_path], capture_output=True, text=True, check=True
    )
    assert "pip install 'corfu-log[otel]'" in result.stdout


@pytest.mark.more
def test_nothing_of_it_is_loaded_unless_asked_for(tmp_path: Path) -> None:
    script = """
import sys, corfu
with corfu.sync.local(sys.argv[1]) as log:
    log.append(b"x")
print([name for name in sys.modules if "telemetry" in name])
"""
    result = subprocess.run(
        [sys.executable, "-c", script, tmp_path], capture_output=True, text=True, check=True
    )
    assert result.stdout == "[]\n"


@pytest.mark.usefixtures("each_way")
def test_appends_to_a_stream_make_spans_with_its_name(spans: Spans) -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        trace_calls(log, "log", spans.provider)
        await log.stream("a").append(b"1", key=b"k")
        await log.stream("a").append_many([b"2"])
        log.stream("a").submit(None, key=b"k")
        log.stream("a").submit(b"3")
        log.stream("b").submit(b"4")

    run(test)
    found = [(span.name, own(span).get("batch.message_count")) for span in spans.take()]
    assert found == [("append a", None), ("append_many a", 1), ("submit a", 2), ("submit b", 1)]

"""The console's web application: the page, its event stream, records, metrics and actions.

Record data is sent in base64, and the page shows it as text, never as markup. The page loads
nothing from other hosts.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from importlib import resources
from itertools import islice
from pathlib import PurePath

import msgspec
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

import corfu
from corfu.batches import BadBatchError, decode_records, expand_batch
from corfu.errors import AccessError, CorfuError, UnavailableError, UsageError
from corfu.tools.cli.arguments import parse_place, parse_time
from corfu.tools.cli.failure import CommandError
from corfu.tools.cli.reading import last_place, place_before
from corfu.tools.cli.record_json import time_text

from .access import AccessMiddleware
from .actions import ActionRequest, ActionRunner
from .metrics import CONTENT_TYPE, exposition, outage_exposition
from .monitor import ClusterMonitor

EVENT_INTERVAL_S = 1.0
"""Interval between state events to each open page."""

RECORDS_MAX = 200
_SHOWN_BYTES = 16 << 10
"""Most bytes of a record sent to the page. The full length is sent separately."""

_SHOWN_OF_BATCH = 10
_SCAN_TIMEOUT_S = 5.0
_REQUEST_BYTES_MAX = 1 << 10

_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_ADMIN = "admin.js"


def application(
    monitor: ClusterMonitor, token: str | None = None, actions: ActionRunner | None = None
) -> Starlette:
    """Return the application, which serves `monitor`'s data. `actions` enables admin routes."""
    files = {
        each.name: each.read_bytes()
        for each in resources.files(__package__).joinpath("page").iterdir()
        if PurePath(each.name).suffix in _MEDIA_TYPES
    }
    # Hash of the page's files. An open page reloads itself when the hash changes.
    page = hashlib.sha256(b"".join(files[name] for name in sorted(files))).hexdigest()[:16]
    login_page = files.pop("token.html")
    if actions is None:
        del files[_ADMIN]

    async def events(_request: Request) -> Response:
        # A buffering proxy would never forward the events.
        headers = {"x-accel-buffering": "no"}
        return StreamingResponse(_events(monitor, actions, page), 200, headers, "text/event-stream")

    async def history(_request: Request) -> Response:
        return JSONResponse(await monitor.history())

    async def records(request: Request) -> Response:
        return JSONResponse(await _records(await monitor.log(), request))

    async def metrics(_request: Request) -> Response:
        try:
            snapshots = await monitor.snapshots()
        except (CommandError, UnavailableError):
            # An error status would look like a failure of the console, not of the cluster.
            return Response(outage_exposition(), headers={"content-type": CONTENT_TYPE})
        listing, keys = await monitor.listing(), await monitor.keys()
        text = exposition(snapshots[-1], listing, keys, await monitor.kafka())
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def live(_request: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def ready(_request: Request) -> Response:
        leads = (await monitor.snapshots())[-1].health.leader is not None
        return PlainTextResponse("ok\n" if leads else "no replica leads\n", 200 if leads else 503)

    routes = [
        Route("/events", _with_json_errors(events)),
        Route("/history", _with_json_errors(history)),
        Route("/records", _with_json_errors(records)),
        Route("/metrics", _with_json_errors(metrics)),
        Route("/livez", live),
        Route("/readyz", _with_json_errors(ready)),
        *(Route(f"/{name}".replace("index.html", ""), _file(name, files[name])) for name in files),
        *([] if actions is None else _admin_routes(actions)),
    ]
    return Starlette(
        routes=routes, middleware=[Middleware(AccessMiddleware, token=token, login_page=login_page)]
    )


def _admin_routes(actions: ActionRunner) -> list[Route]:
    async def plan(request: Request) -> Response:
        return JSONResponse({"steps": await actions.plan(await _parse_action(request))})

    async def begin(request: Request) -> Response:
        who = "somebody" if request.client is None else request.client.host
        return JSONResponse(
            {"number": actions.begin(await _parse_action(request), who).number}, 202
        )

    return [
        Route("/plan", _with_json_errors(plan), methods=["POST"]),
        Route("/deeds", _with_json_errors(begin), methods=["POST"]),
    ]


async def _parse_action(request: Request) -> ActionRequest:
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > _REQUEST_BYTES_MAX:
            raise ValueError(f"the request body exceeds {_REQUEST_BYTES_MAX:,} bytes")
    return msgspec.json.decode(body, type=ActionRequest)


Endpoint = Callable[[Request], Awaitable[Response]]


def _with_json_errors(answer: Endpoint) -> Endpoint:
    """Wrap an endpoint so that its errors become JSON responses that the page can show."""

    async def endpoint(request: Request) -> Response:
        try:
            return await answer(request)
        except AccessError as error:
            # The console's access key is at fault, not the request.
            return JSONResponse({"error": str(error)}, 503)
        except (ValueError, UsageError) as error:
            return JSONResponse({"error": str(error)}, 400)
        except (CorfuError, CommandError) as error:
            return JSONResponse({"error": str(error)}, 503)

    return endpoint


def _file(name: str, content: bytes) -> Endpoint:
    kind = f"{_MEDIA_TYPES[PurePath(name).suffix]}; charset=utf-8"

    async def answer(_request: Request) -> Response:
        return Response(content, headers={"content-type": kind})

    return answer


async def _events(
    monitor: ClusterMonitor, actions: ActionRunner | None, page: str
) -> AsyncIterator[bytes]:
    while not monitor.closing.is_set():
        state = {**await monitor.state(), "page": page}
        if actions is not None:
            state["deeds"] = actions.as_json()
        yield b"data: " + json.dumps(state).encode() + b"\n\n"
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(monitor.closing.wait(), EVENT_INTERVAL_S)


async def _records(log: corfu.Log, request: Request) -> dict[str, object]:
    """Return records from a position or time, before a position, or at the end of the log.

    Raises:
        ValueError: A query parameter is invalid.
    """
    query = request.query_params
    count = min(RECORDS_MAX, max(1, int(query.get("count", 50))))
    raw = query.get("raw") == "true"
    tail = await log.tail(linearizable=False)
    place: corfu.Place | corfu.Edge
    end: corfu.Place | None = None
    if query.get("from"):
        place = parse_place(query["from"])
    elif query.get("before"):
        end = parse_place(query["before"])
        place = await place_before(log, end, count, "skip", raw=raw)
    elif query.get("time"):
        place = await log.seek(parse_time(query["time"]))
    else:
        place = await last_place(log, count, "skip", raw=raw)
    found: list[dict[str, object]] = []
    try:
        async with asyncio.timeout(_SCAN_TIMEOUT_S):
            async for batch in log.scan_batches(place, end, on_lost="skip", raw=raw):
                for record in islice(batch, count - len(found)):
                    found.append(_as_json(record))
                    # Decoding Kafka batches is slow, so let the timeout and other requests run.
                    await asyncio.sleep(0)
                if len(found) == count:
                    break
    except TimeoutError:
        # The records found so far are still useful.
        error = f"the remaining records could not be read within {_SCAN_TIMEOUT_S:g} s"
        return {"records": found, "tail": tail, "error": error}
    except CorfuError as error:
        return {"records": found, "tail": tail, "error": str(error)}
    return {"records": found, "tail": tail}


def _as_json(record: corfu.Record) -> dict[str, object]:
    return {
        "position": str(record.position),
        "time": time_text(record.time),
        "bytes": len(record.data),
        "data": base64.b64encode(record.data[:_SHOWN_BYTES]).decode(),
        **_kafka_batch_preview(record.data),
    }


def _kafka_batch_preview(data: bytes) -> dict[str, object]:
    """Return the first records of a Kafka batch; empty if `data` is not a decodable batch."""
    try:
        expanded = expand_batch(data)
        records = list(islice(decode_records(*expanded[:4]), _SHOWN_OF_BATCH))
    except (BadBatchError, ImportError):
        return {}
    shown = [(record.data or b"")[: _SHOWN_BYTES // len(records)] for record in records]
    return {"holds": expanded.records, "first": [base64.b64encode(each).decode() for each in shown]}

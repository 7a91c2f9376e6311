"""The console's web application: its page, and the routes for data, metrics and actions.

Record data is sent in base64, and the page shows it as text, never as markup. The page loads
nothing from other hosts.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import asdict
from importlib import resources
from pathlib import PurePath

import msgspec
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from corfu.admin.table_client import table_names
from corfu.errors import AccessError, CorfuError, UnavailableError, UsageError
from corfu.gateway.tls import TlsContext
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.runtime.event_loop import wait_until_set
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.reports.group_listing import NATIVE

from .access import AccessMiddleware
from .actions import ActionRequest, ActionRunner
from .metric_writer import CONTENT_TYPE
from .metrics import exposition, outage_exposition
from .monitor import ClusterMonitor
from .records import record_value, records_json
from .tables import TableBrowser

EVENT_INTERVAL_S = 1.0
"""Interval between the events of `/events`."""

_SEARCHES_MAX = 2
"""Searches that read the log at the same time. Others wait, which limits the load on the units."""

_REQUEST_BYTES_MAX = 1 << 10

_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_ADMIN = "admin.js"


class _JsonResponse(JSONResponse):
    """JSON in ASCII, so that names with control characters are safe to print with curl."""

    def render(self, content: object) -> bytes:
        """Encode the body."""
        return json.dumps(content, separators=(",", ":")).encode()


def application(
    monitor: ClusterMonitor,
    token: str | None = None,
    actions: ActionRunner | None = None,
    tls: TlsContext | None = None,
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

    async def state_json() -> dict[str, object]:
        recent = {} if actions is None else {"deeds": actions.as_json()}
        return {**await monitor.state(), "page": page, **recent}

    async def state(_request: Request) -> Response:
        return _JsonResponse(await state_json())

    async def events(_request: Request) -> Response:
        # A buffering proxy would never forward the events.
        headers = {"x-accel-buffering": "no"}
        return StreamingResponse(
            _events(state_json, monitor.closing), 200, headers, "text/event-stream"
        )

    async def history(_request: Request) -> Response:
        return _JsonResponse(await monitor.history())

    async def archive(_request: Request) -> Response:
        backup = (await monitor.snapshots())[-1].backup
        found = await monitor.archive()
        return _JsonResponse({"archive": found, "backup": backup and backup._asdict()})

    async def metrics(_request: Request) -> Response:
        try:
            snapshots = await monitor.snapshots()
        except (CommandError, UnavailableError):
            # An error status would look like a failure of the console, not of the cluster.
            return Response(outage_exposition(), headers={"content-type": CONTENT_TYPE})
        listing, keys = await monitor.listing(), await monitor.keys()
        kafka, sizes = await monitor.kafka(), await monitor.archive_sizes()
        mirrors, counts = monitor.mirrors, await monitor.backlogs()
        expiry_s = None if tls is None else tls.expires_s
        text = exposition(
            snapshots[-1],
            listing,
            keys,
            kafka,
            sizes,
            mirrors,
            counts.queues,
            expiry_s,
            counts.lags,
        )
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def live(_request: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def ready(_request: Request) -> Response:
        health = (await monitor.snapshots())[-1]
        if health.leader is None:
            return PlainTextResponse(f"{health.no_leader_text}\n", 503)
        return PlainTextResponse("ok\n")

    routes = [
        Route("/state", _with_json_errors(state)),
        Route("/events", _with_json_errors(events)),
        Route("/history", _with_json_errors(history)),
        Route("/archive", _with_json_errors(archive)),
        *_browser_routes(monitor),
        *_table_routes(monitor),
        _queue_route(monitor),
        Route("/metrics", _with_json_errors(metrics)),
        Route("/livez", live),
        Route("/readyz", _with_json_errors(ready)),
        *(Route(f"/{name}".replace("index.html", ""), _file(name, files[name])) for name in files),
        *([] if actions is None else _admin_routes(actions)),
    ]
    return Starlette(
        routes=routes, middleware=[Middleware(AccessMiddleware, token=token, login_page=login_page)]
    )


def _browser_routes(monitor: ClusterMonitor) -> list[Route]:
    searches = asyncio.Semaphore(_SEARCHES_MAX)

    async def streams(_request: Request) -> Response:
        report = await monitor.streams()
        figures = {"streams": report.streams_json(), "no_stream": asdict(report.no_stream)}
        return _JsonResponse({**figures, "notes": report.notes, "problems": report.problems})

    async def groups(_request: Request) -> Response:
        listing = await monitor.groups()
        problems = [listing.problem] if listing.problem else []
        waits = {
            (each.group.name, NATIVE): {"oldest_due_s": each.stats.oldest_due_s}
            for each in (await monitor.backlogs()).queues
        }
        found = [each | waits.get((each["name"], each["kind"]), {}) for each in listing.as_json()]
        return _JsonResponse({"groups": found, "problems": problems})

    async def group(request: Request) -> Response:
        query = request.query_params
        return _JsonResponse(await monitor.group(query.get("name", ""), query.get("kind", NATIVE)))

    async def records(request: Request) -> Response:
        log = await monitor.log()
        async with searches:
            return _JsonResponse(await records_json(log, request.query_params))

    async def record(request: Request) -> Response:
        log = await monitor.log()
        async with searches:
            value = await record_value(log, request.query_params)
        # A browser must save the value, and never render it with the console's origin.
        return Response(
            value, 200, {"content-disposition": "attachment"}, "application/octet-stream"
        )

    endpoints = streams, groups, group, records, record
    return [Route(f"/{each.__name__}", _with_json_errors(each)) for each in endpoints]


def _table_routes(monitor: ClusterMonitor) -> list[Route]:
    browser = TableBrowser()

    async def tables(_request: Request) -> Response:
        names = set(await table_names(await monitor.log()))
        if not names:
            return _JsonResponse({"tables": [], "notes": [], "problems": []})
        report = await monitor.streams()
        found = [each for each in report.streams_json() if each["name"] in names]
        return _JsonResponse({"tables": found, "notes": report.notes, "problems": report.problems})

    async def table(request: Request) -> Response:
        return _JsonResponse(await browser.rows_json(await monitor.log(), request.query_params))

    return [Route(f"/{each.__name__}", _with_json_errors(each)) for each in (tables, table)]


def _queue_route(monitor: ClusterMonitor) -> Route:
    async def listed(_request: Request) -> Response:
        await monitor.snapshots()
        counts = await monitor.backlogs()
        problems = [
            f"queue {name.removesuffix(QUEUE_GROUP_SUFFIX)}: {lag.problem}"
            for name, lag in counts.lags.items()
            if lag.problem and name.endswith(QUEUE_GROUP_SUFFIX)
        ]
        if await monitor.listing() is None:
            problems = ["no leader responds"]
        return _JsonResponse({"queues": counts.queues_as_json(), "problems": problems})

    return Route("/queues", _with_json_errors(listed))


def _admin_routes(actions: ActionRunner) -> list[Route]:
    def who(request: Request) -> str:
        return "somebody" if request.client is None else request.client.host

    async def plan(request: Request) -> Response:
        return _JsonResponse(
            {"steps": await actions.plan(await _parse_action(request), who(request))}
        )

    async def begin(request: Request) -> Response:
        return _JsonResponse(
            {"number": actions.begin(await _parse_action(request), who(request)).number}, 202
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
            return _JsonResponse({"error": str(error)}, 503)
        except (ValueError, UsageError) as error:
            return _JsonResponse({"error": str(error)}, 400)
        except (CorfuError, CommandError) as error:
            return _JsonResponse({"error": str(error)}, 503)

    return endpoint


def _file(name: str, content: bytes) -> Endpoint:
    kind = f"{_MEDIA_TYPES[PurePath(name).suffix]}; charset=utf-8"

    async def answer(_request: Request) -> Response:
        return Response(content, headers={"content-type": kind})

    return answer


async def _events(
    state: Callable[[], Awaitable[object]], closing: asyncio.Event
) -> AsyncIterator[bytes]:
    while not closing.is_set():
        yield b"data: " + json.dumps(await state()).encode() + b"\n\n"
        await wait_until_set(closing, EVENT_INTERVAL_S)

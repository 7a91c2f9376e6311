"""The web server: who may ask, the page, its events, records, metrics, and what operators do.

What users appended is handed on as bytes in base64, and the page shows it as text: nothing of it is
ever markup. Nothing is fetched from any other host.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import hmac
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from importlib import resources
from itertools import islice
from pathlib import PurePath
from types import FrameType
from urllib.parse import urlsplit

import click
import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

import corfu
from corfu.batches import BadBatchError, decode_records, expand_batch
from corfu.errors import AccessError, CorfuError, UsageError
from corfu.tools.cli.failure import CommandError
from corfu.tools.cli.reading import last_place, place_before, time_text
from corfu.tools.cli.records import parse_place, parse_time

from .cluster import Deeds, Watcher, Wish
from .command import HERE
from .metrics import CONTENT_TYPE, exposition

# Who may see the console, and who may change something through it.

OPEN_TO_ALL = ("/livez", "/readyz", "/console.css")

_HEADERS = {
    # Nothing but what this process serves: no other host, no inline script.
    "content-security-policy": "default-src 'none'; connect-src 'self'; script-src 'self'; "
    "style-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'self'; "
    "frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
}
_READING = ("GET", "HEAD")


class Guard:
    """Lets in who knows the token; without one, who asks for this machine by its own names.

    A page of another site can have its own name lead to 127.0.0.1, and read all that is served
    there to anybody.
    """

    def __init__(self, app: ASGIApp, token: str | None, question: bytes) -> None:
        """Stand before an application; `question` is the page that asks for the token."""
        self._app = app
        self._token = token
        self._question = question

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """See ASGI."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        refused = self._refused(request)
        if refused is None and request.method not in _READING:
            refused = _refused_change(request)
        await (refused or self._app)(scope, receive, _with_headers(send))

    def _refused(self, request: Request) -> Response | None:
        if request.url.path in OPEN_TO_ALL:
            return None
        if self._token is None:
            if request.url.hostname in HERE:
                return None
            return PlainTextResponse("open it as 127.0.0.1, or give it a --token\n", 421)
        # By port: browsers hand the cookies of one console to all others on its host.
        cookie = f"corfu_token_{request.url.port or request.url.scheme}"
        given = request.query_params.get("token", "")
        if request.url.path == "/" and self._fits(given):
            # From here on by the cookie: the address bar shows no token any more.
            answer = Response(status_code=303, headers={"location": "/"})
            answer.set_cookie(cookie, given, httponly=True, samesite="strict")
            return answer
        bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
        if self._fits(bearer) or self._fits(request.cookies.get(cookie, "")):
            return None
        if request.url.path == "/" and "text/html" in request.headers.get("accept", ""):
            return Response(self._question, 401, media_type="text/html")
        return PlainTextResponse("open /?token=TOKEN, or send Authorization: Bearer TOKEN\n", 401)

    def _fits(self, given: str) -> bool:
        token = self._token
        return bool(token) and hmac.compare_digest(given.encode(), (token or "").encode())


def _refused_change(request: Request) -> Response | None:
    """Refuse what a page of another site can have a browser send, with the cookie of ours.

    Another port of the same host is another site here, though cookies do not see the difference.
    """
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/json":
        # No form can send that; a script of another site has to ask first, and is not answered.
        return PlainTextResponse("send it as application/json\n", 415)
    told, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    if told is not None:
        is_ours = told == "same-origin"
    else:
        is_ours = origin is None or urlsplit(origin).netloc == request.headers.get("host")
    return None if is_ours else PlainTextResponse("this comes from a page of another site\n", 403)


def _with_headers(send: Send) -> Send:
    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            more = [(name.encode(), value.encode()) for name, value in _HEADERS.items()]
            message["headers"] = [*message.get("headers", []), *more]
        await send(message)

    return sending


# The application.

EVERY_S = 1.0
"""How often a page hears how the cluster is."""

RECORDS_MAX = 200
_SHOWN_BYTES = 16 << 10
"""So much of a record is handed to the page; it says how long it is."""

_SHOWN_OF_BATCH = 10
_LOOKED_FOR_S = 5.0
_WISH_BYTES_MAX = 1 << 10

_KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_ADMIN = "admin.js"


def application(
    watcher: Watcher, token: str | None = None, deeds: Deeds | None = None
) -> Starlette:
    """Return the application: it shows what `watcher` knows, and with `deeds` changes things."""
    files = {
        each.name: each.read_bytes()
        for each in resources.files(__package__).joinpath("page").iterdir()
        if PurePath(each.name).suffix in _KINDS
    }
    # A page that stays open for weeks loads itself anew when it is another one.
    page = hashlib.sha256(b"".join(files[name] for name in sorted(files))).hexdigest()[:16]
    question = files.pop("token.html")
    if deeds is None:
        del files[_ADMIN]

    async def events(_request: Request) -> Response:
        # A proxy that collects answers would hand on nothing.
        headers = {"x-accel-buffering": "no"}
        return StreamingResponse(_events(watcher, deeds, page), 200, headers, "text/event-stream")

    async def history(_request: Request) -> Response:
        return JSONResponse(await watcher.history())

    async def records(request: Request) -> Response:
        return JSONResponse(await _records(await watcher.log(), request))

    async def metrics(_request: Request) -> Response:
        looks = await watcher.looks()
        listing, keys = await watcher.listing(), await watcher.keys()
        text = exposition(looks[-1], listing, keys, await watcher.kafka())
        return Response(text, headers={"content-type": CONTENT_TYPE})

    async def live(_request: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def ready(_request: Request) -> Response:
        leads = (await watcher.looks())[-1].health.leader is not None
        return PlainTextResponse("ok\n" if leads else "no replica leads\n", 200 if leads else 503)

    routes = [
        Route("/events", _answering(events)),
        Route("/history", _answering(history)),
        Route("/records", _answering(records)),
        Route("/metrics", _answering(metrics)),
        Route("/livez", live),
        Route("/readyz", _answering(ready)),
        *(Route(f"/{name}".replace("index.html", ""), _file(name, files[name])) for name in files),
        *([] if deeds is None else _admin_routes(deeds)),
    ]
    return Starlette(routes=routes, middleware=[Middleware(Guard, token=token, question=question)])


def _admin_routes(deeds: Deeds) -> list[Route]:
    async def plan(request: Request) -> Response:
        return JSONResponse({"steps": await deeds.plan(await _wish(request))})

    async def begin(request: Request) -> Response:
        who = "somebody" if request.client is None else request.client.host
        return JSONResponse({"number": deeds.begin(await _wish(request), who).number}, 202)

    return [
        Route("/plan", _answering(plan), methods=["POST"]),
        Route("/deeds", _answering(begin), methods=["POST"]),
    ]


async def _wish(request: Request) -> Wish:
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > _WISH_BYTES_MAX:
            raise ValueError("no wish is so long")
    return msgspec.json.decode(body, type=Wish)


Answering = Callable[[Request], Awaitable[Response]]


def _answering(answer: Answering) -> Answering:
    """Let a page hear in words why something cannot be answered."""

    async def answering(request: Request) -> Response:
        try:
            return await answer(request)
        except AccessError as error:
            # The console's key is at fault, not the request.
            return JSONResponse({"error": str(error)}, 503)
        except (ValueError, UsageError) as error:
            return JSONResponse({"error": str(error)}, 400)
        except (CorfuError, CommandError) as error:
            return JSONResponse({"error": str(error)}, 503)

    return answering


def _file(name: str, content: bytes) -> Answering:
    kind = f"{_KINDS[PurePath(name).suffix]}; charset=utf-8"

    async def answer(_request: Request) -> Response:
        return Response(content, headers={"content-type": kind})

    return answer


async def _events(watcher: Watcher, deeds: Deeds | None, page: str) -> AsyncIterator[bytes]:
    while not watcher.closing.is_set():
        state = {**await watcher.state(), "page": page}
        if deeds is not None:
            state["deeds"] = deeds.as_json()
        yield b"data: " + json.dumps(state).encode() + b"\n\n"
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(watcher.closing.wait(), EVERY_S)


async def _records(log: corfu.Log, request: Request) -> dict[str, object]:
    """Return some records from a place or a time on, those before a place, or the last ones.

    Raises:
        ValueError: The question makes no sense.
    """
    asked = request.query_params
    count = min(RECORDS_MAX, max(1, int(asked.get("count", 50))))
    tail = await log.tail(linearizable=False)
    place: corfu.Place | corfu.Edge
    end: corfu.Place | None = None
    if asked.get("from"):
        place = parse_place(asked["from"])
    elif asked.get("before"):
        end = parse_place(asked["before"])
        place = await place_before(log, end, count, "skip")
    elif asked.get("time"):
        place = await log.seek(parse_time(asked["time"]))
    else:
        place = await last_place(log, count, "skip")
    found: list[dict[str, object]] = []
    try:
        async with asyncio.timeout(_LOOKED_FOR_S):
            async for batch in log.scan_batches(place, end, on_lost="skip"):
                for record in islice(batch, count - len(found)):
                    found.append(_as_json(record))
                    # Opening Kafka's batches takes time: the timeout and other pages get a turn.
                    await asyncio.sleep(0)
                if len(found) == count:
                    break
    except TimeoutError:
        # What was found is of use all the same.
        error = f"what comes then could not be read within {_LOOKED_FOR_S:g} s"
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
        **_inside(record.data),
    }


def _inside(data: bytes) -> dict[str, object]:
    """Return how the data of a Kafka batch begin; nothing if it is none that can be opened here."""
    try:
        expanded = expand_batch(data)
        records = list(islice(decode_records(*expanded[:4]), _SHOWN_OF_BATCH))
    except (BadBatchError, ImportError):
        return {}
    shown = [(record.data or b"")[: _SHOWN_BYTES // len(records)] for record in records]
    return {"holds": expanded.records, "first": [base64.b64encode(each).decode() for each in shown]}


# Serving it until a signal ends it.

_END_S = 2
"""So long an answer that is under way may take, once the process is to end."""


class _Server(uvicorn.Server):
    """Tells open pages of the end, else it would wait for them, and closes what was opened."""

    def __init__(self, config: uvicorn.Config, watcher: Watcher, deeds: Deeds | None) -> None:
        super().__init__(config)
        self._watcher = watcher
        self._deeds = deeds

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Take a signal."""
        self._watcher.closing.set()
        super().handle_exit(sig, frame)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """End all, before the signal is raised once more: that cancels whatever still runs."""
        await super().shutdown(sockets)
        if self._deeds is not None:
            await self._deeds.close()
        await self._watcher.close()


async def serve(
    cluster: str,
    listening: socket.socket,
    token: str | None,
    *,
    allow_admin: bool,
    dictionaries: tuple[bytes, ...] = (),
) -> None:
    """Serve what there is to know of a cluster at a socket that listens."""
    watcher = Watcher(cluster, dictionaries)
    deeds = Deeds(watcher, lambda line: click.echo(line, err=True)) if allow_admin else None
    config = uvicorn.Config(
        application(watcher, token, deeds),
        log_level="warning",
        access_log=False,
        lifespan="off",
        timeout_graceful_shutdown=_END_S,
    )
    await _Server(config, watcher, deeds).serve(sockets=[listening])

"""Web server that appends the page's clicks to the log and follows the stream `model`."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, json
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

import corfu

from .checks import quality, replay
from .model import Model, Update
from .producer import append
from .shop import Event, Shop, is_new
from .supervisor import NAMES, Supervisor


class Site:
    """HTTP endpoints of the page. The model is built only from the updates in the log."""

    def __init__(self, log: corfu.Log, shop: Shop, supervisor: Supervisor) -> None:
        self.log, self.shop, self.supervisor = log, shop, supervisor
        self.model = Model()
        self.changed = asyncio.Condition()
        self.worker_of: dict[int, str] = {}  # by shopper
        self.handled: Counter[str] = Counter()  # by worker
        routes = [
            Route("/events", self._event, methods=["POST"]),
            Route("/shoppers/{number:int}", self._shopper),
            Route("/crew/{name}", self._start_or_kill, methods=["PUT", "DELETE"]),
            Route("/replay", self._replay),
            Route("/quality", self._quality),
            Mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True)),
        ]
        self.app = Starlette(routes=routes)
        self.app.add_exception_handler(DecodeError, lambda _, error: Response(str(error), 400))
        self.app.add_exception_handler(corfu.CorfuError, lambda _, error: Response(str(error), 503))

    async def follow(self) -> None:
        """Apply updates from the log to the model, and wake the long-poll requests."""
        async for records in self.log.stream("model").follow_batches(corfu.EARLIEST):
            for record in records:
                try:
                    update = json.decode(record.data or b"", type=Update)
                except (DecodeError, UnicodeDecodeError):
                    log = logging.getLogger("web")
                    log.warning("record %s is not an update: skipped", record.position)
                    continue
                self.model.add(update)
                worker = (dict(record.headers).get("worker") or b"").decode(errors="replace")
                self.worker_of[update.event.shopper] = worker
                self.handled[worker] += 1
            async with self.changed:
                self.changed.notify_all()

    async def _event(self, request: Request) -> Response:
        event = json.decode(await request.body(), type=Event)
        if event.session != -1:
            return Response("invalid event: expected session -1", 400)
        [position] = await append(self.log, [event])
        return _json_response(position)

    async def _shopper(self, request: Request) -> Response:
        """Long poll: respond when the shopper's page is out of date, or after half a second."""
        shopper, model = request.path_params["number"], self.model

        def position() -> corfu.Position | None:
            return model.last[shopper].position if shopper in model.last else None

        if "shown" in request.query_params:
            shown = json.Decoder(corfu.Position | None).decode(request.query_params["shown"])
            with suppress(TimeoutError):
                async with asyncio.timeout(0.5), self.changed:
                    await self.changed.wait_for(lambda: position() != shown)
        trail = model.last[shopper].trail if shopper in model.last else ()
        on_sale = self.shop.on_sale(model.newest_session)
        page = {
            "position": position(),
            "trail": [self.shop.items[item] for item in trail],
            "recommended": [self.shop.items[item] for item in model.recommend(trail)],
            "worker": self.worker_of.get(shopper),
            "items": on_sale,
            "new": [item.id for item in on_sale if is_new(item, model.newest_session)],
            "events": model.events,
            "pids": {name: self.supervisor.pid(name) for name in NAMES},
            "handled": self.handled,
        }
        return _json_response(page)

    async def _start_or_kill(self, request: Request) -> Response:
        name = request.path_params["name"]
        if name not in NAMES:
            return Response(status_code=404)
        (self.supervisor.start if request.method == "PUT" else self.supervisor.kill)(name)
        return _json_response(self.supervisor.pid(name))

    async def _replay(self, _: Request) -> Response:
        return _json_response(await replay(self.log, self.model))

    async def _quality(self, _: Request) -> Response:
        return _json_response(quality(self.shop, self.model))


def _json_response(value: object) -> Response:
    return Response(json.encode(value), media_type="application/json")

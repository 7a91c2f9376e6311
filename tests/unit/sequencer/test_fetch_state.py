"""The download of the state that a joining replica is formatted with."""

import contextlib
from types import SimpleNamespace

from corfu.messages import GetState, ImagePart, StateIs
from corfu.ports import UnansweredError
from corfu.sequencer import server
from corfu.types import Address


def test_download_begins_again_if_the_replica_offers_a_newer_image(monkeypatch):
    offered = iter((1, 2, 3))

    async def ask(_to, message, _timeout_s):
        if isinstance(message, GetState):
            return StateIs(message.request, b"cluster1", next(offered), b"")
        if message.slot != 3:
            raise UnansweredError
        return ImagePart(message.request, message.at, 5, b"image"[message.at :])

    driver = SimpleNamespace(ask=ask, new_request=lambda: 1, link=SimpleNamespace())
    monkeypatch.setattr(server, "client_driver", lambda *_, **__: contextlib.nullcontext(driver))
    monkeypatch.setattr(server, "decode_image", lambda image: (3, image, server.Directory()))
    assert server.fetch_state((Address("127.0.0.1", 1),), ())[:2] == (3, b"image")

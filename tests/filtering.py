"""Builds and writes stream entries directly, so that tests can leave holes and use raw ids."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from msgspec.structs import replace

from corfu.errors import UnavailableError
from corfu.formats.entry import encode_entry
from corfu.formats.filters import Filter, slot_bits
from corfu.formats.labels import SLOTS, Label, encode_headers
from corfu.messages import GetStreamToken, GetToken, Grant, Write
from corfu.types import State


def entry_of(*streams, slot=0, size=1):
    """Return an entry with one record per stream, or an entry without a stream if none is given."""
    headers = encode_headers([Label(stream, slot) for stream in streams]) if streams else b""
    return encode_entry([bytes(size)] * max(1, len(streams)), 0, headers)


def only(*streams, slots=range(SLOTS)):
    return Filter(frozenset(streams), slot_bits(slots))


async def token(log, streams=None):
    cluster, request = log.internals.backend.cluster, log.endpoint.new_request()
    fields = request, cluster.layout.epoch, 1, request.sequence, 0, 0, 0
    asked = GetToken(*fields) if streams is None else GetStreamToken(*fields, streams)
    grant = await cluster.ask_leader(asked, log.endpoint.now() + 2, "token")
    if isinstance(grant, Grant) and grant.epoch == cluster.layout.epoch:
        return grant
    await cluster.refresh()
    raise UnavailableError(f"no token: {grant}")


async def put(log, entry, grant=None):
    """Try once to write an entry; return its offset."""
    grant = grant or await token(log)
    layout, offset = log.internals.backend.cluster.layout, grant.offset
    chains = layout.segment_of(offset).chains
    head = layout.unit(chains[offset % len(chains)][0])
    id_ = (offset + 1).to_bytes(16)
    write = Write(log.endpoint.new_request(), grant.epoch, offset, id_, grant.window_end, entry)
    await log.endpoint.ask(head.address, write, 2)
    return offset


class Seen:
    """The results that a scan or a follower has yielded so far."""

    def __init__(self):
        self.values = []
        self.reached = 0

    async def read(self, log, wanted, start=0, end=None, timeout_s=30):
        async with aclosing(log.internals.backend.scan(start, end, timeout_s, wanted)) as lists:
            async for values in lists:
                for value in values:
                    assert value.offset >= self.reached
                    self.reached = value.offset + 1
                    if value.records or value.state is not State.DATA:
                        self.values.append(replace(value, records=tuple(value.records)))
        assert self.reached == end
        return self

    @property
    def offsets(self):
        return [value.offset for value in self.values]


async def following(log, wanted):
    seen = Seen()
    seen.task = asyncio.create_task(seen.read(log, wanted))
    # It ends when the log is closed. Tests detect an earlier end by the missing records.
    seen.task.add_done_callback(lambda task: task.cancelled() or task.exception())
    await asyncio.sleep(0.15)
    return seen

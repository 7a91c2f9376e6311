"""Planted bugs in the writer and the readers of large appends."""

from __future__ import annotations

from corfu.client.appends.large_writer import LargeWriter
from corfu.client.reads.internal_streams import InternalEntryFilter
from corfu.client.settings import ClientSettings

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit


def _large_options(**changes):
    client = ClientSettings(part_bytes=1024, hole_timeout_s=0.01)
    own = {"large_writers": 2, "clients": 1, "append_gap_s": 0.2, "seconds": 1.0, **changes}
    return sim_options(client=client, **own)


BUGS = (
    Bug(
        name="main-before-parts-answer",
        broken="A main entry is written once its parts have tokens, before they are acknowledged.",
        edits=(
            edit(
                LargeWriter,
                "_write_parts",
                (
                    "in_flight.append(self._begin_part(body, entry.deadline))",
                    "future = asyncio.get_running_loop().create_future()\n"
                    "            call = Call((), entry.deadline, future, 0.0)\n"
                    "            part = OutgoingEntry(\n"
                    "                [call], self._ids.new(), 0, ordered=False,\n"
                    "                encode=pre_encoded(body),\n"
                    "            )\n"
                    "            token = await self._tokens.take(part)\n"
                    "            if token is None:\n"
                    "                return None\n"
                    "            write = self._writer.append_at(part, token)\n"
                    "            task = asyncio.create_task(write)\n"
                    "            task.add_done_callback(lambda t: t.cancelled() or t.exception())\n"
                    "            future.set_result(planted(Position(token.token.offset, 0)))\n"
                    "            in_flight.append(future)",
                ),
            ),
        ),
        options=_large_options(network=LOSSY, fault_gap_s=NEVER_S),
    ),
    Bug(
        name="new-token-with-old-parts",
        broken="A main entry that lost its offset is retried above the parts of the first attempt.",
        edits=(
            edit(
                LargeWriter,
                "_attempt",
                (
                    "offsets = await self._write_parts(entry, granted)",
                    "old = vars(entry.contents).get('parts')\n"
                    "            offsets = old and planted(old)\n"
                    "            offsets = offsets or await self._write_parts(entry, granted)\n"
                    "            entry.contents.parts = offsets",
                ),
            ),
        ),
        options=_large_options(network=LOSSY, fault_gap_s=NEVER_S),
    ),
    Bug(
        name="part-delivered",
        broken="A reader of the whole log delivers the parts of a large append as records.",
        edits=(
            edit(
                InternalEntryFilter,
                "filtered",
                ("if not is_part(each.headers)", "if not is_part(each.headers) or planted()"),
            ),
        ),
        options=_large_options(fault_gap_s=NEVER_S),
    ),
)

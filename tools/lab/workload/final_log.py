"""Reads the whole log at the end of a run, and compares it with the content of every unit."""

from __future__ import annotations

from contextlib import aclosing
from itertools import pairwise

from corfu.api.backend import KEPT
from corfu.cluster.layout import Layout, without_ranges
from corfu.cluster.skips import SKIPPED_MIN
from corfu.errors import LostError, TrimmedError
from corfu.formats.entry_ids import predecessor_of
from corfu.log import Log
from corfu.messages import Inspect, Inspected, InspectedOffset, Reason, Refused
from corfu.places import OnLost
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.tools.lab.history.operations import FinalLog
from corfu.types import Address, Offset, Range, State

from .records import key_of

_BEGIN = Offset(0)

INSPECTED_OFFSETS = 1024
INSPECT_BUDGET_S = 5.0
_BUSY_MAX = 100
_BUSY_S = 0.05


class FinalLogError(Exception):
    """The final read of the log, or the content of a unit, is inconsistent."""


async def read_final_log(log: Log, start: Offset = _BEGIN) -> FinalLog:
    """Scan the whole log. Every operation of the history must have ended.

    Args:
        log: The log to scan. Other users may keep appending to it.
        start: First offset to scan.

    Raises:
        FinalLogError: The log's replies contradict each other.
    """
    tail = await log.tail()
    trim_mark = _BEGIN
    while True:
        entries: dict[int, list[str]] = {}
        lost: list[tuple[int, int]] = []
        try:
            await _scan(log, max(start, trim_mark), tail, entries, lost)
        except TrimmedError as error:
            if error.trim_mark <= trim_mark:
                raise FinalLogError(
                    f"offset {error.offset} is trimmed, but the trim mark has not advanced"
                ) from error
            trim_mark = error.trim_mark
            continue
        break
    lost_offsets = {offset for start, end in lost for offset in range(start, end)}
    scanned = Range(max(start, trim_mark), tail)
    used = sorted({*entries, *lost_offsets})
    unskipped = log.internals.backend.unskipped(*scanned)
    parts = [part for each in unskipped for part in _without_evicted_skips(each, used)]
    junk = frozenset(
        offset
        for part in parts
        for offset in range(*part)
        if offset not in entries and offset not in lost_offsets
    )
    return FinalLog(
        entries={offset: tuple(keys) for offset, keys in entries.items()},
        tail=tail,
        junk=junk,
        trimmed_below=trim_mark,
        lost=tuple(lost),
        start=start,
        skipped=tuple(without_ranges(scanned, parts)),
    )


def _without_evicted_skips(offsets: Range, used: list[int]) -> list[Range]:
    """Return the parts of a range that remain without its long gaps between `used` offsets.

    The layout forgets a skipped range once the units have evicted all of it. Such a gap contains
    that range, and the junk before and after it.
    """
    inside = (offset for offset in used if offsets.start <= offset < offsets.end)
    bounds = pairwise((offsets.start - 1, *inside, offsets.end))
    gaps = [Range(Offset(a + 1), Offset(b)) for a, b in bounds if b - a > SKIPPED_MIN]
    return without_ranges(offsets, gaps)


async def _scan(
    log: Log,
    start: Offset,
    tail: Offset,
    entries: dict[int, list[str]],
    lost: list[tuple[int, int]],
) -> None:
    """Read `[start, tail)` into `entries`, and add lost offsets to `lost`."""
    try:
        await _read_records(log, start, tail, entries, "raise")
    except LostError as error:
        # A new scan after each lost offset would take too long in S3.
        first = error.offset
        async with aclosing(
            log.internals.backend.scan(first, tail, log.internals.timeout_s, None, KEPT)
        ) as lists:
            found = {
                value.offset - back
                async for values in lists
                for value in values
                if value.state is State.LOST
                for back in range(value.offset_count)
            }
        lost += [(offset, offset + 1) for offset in sorted({first, *found})]
        await _read_records(log, Offset(first + 1), tail, entries, "skip")


async def _read_records(
    log: Log, start: Offset, tail: Offset, entries: dict[int, list[str]], on_lost: OnLost
) -> None:
    if start < tail:
        async for record in log.scan(start, tail, raw=True, on_lost=on_lost):
            entries.setdefault(record.position.offset, []).append(key_of(record.data))


async def compare_units(driver: Driver, layout: Layout, final: FinalLog) -> None:
    """Check that each unit durably stores data or junk exactly where the final log has it.

    Raises:
        FinalLogError: A unit differs or does not answer, or an entry's predecessor is junk.
    """
    lost = {offset for start, end in final.lost for offset in range(start, end)}
    # `final.skipped` may include junk that the units store, so omit only the layout's ranges.
    parts = layout.unskipped(Offset(final.trimmed_below), Offset(final.tail))
    for unit in layout.units:
        stored = await _inspect(driver, unit.address, parts)
        for segment in (each for each in layout.segments if not each.is_skipped):
            end = final.tail if segment.end is None else min(segment.end, final.tail)
            for offset in range(max(segment.start, final.trimmed_below), end):
                if offset in lost or unit.id not in segment.chain_of(Offset(offset)):
                    continue
                state = stored[offset].state if offset in stored else State.EMPTY
                wanted = State.JUNK if final.is_junk(offset) else State.DATA
                if state is not wanted:
                    raise FinalLogError(
                        f"unit {unit.id} has {state.name} at {offset}, not {wanted.name}"
                    )
                if state is State.DATA:
                    _check_predecessor(stored[offset], final)


def _check_predecessor(entry: InspectedOffset, final: FinalLog) -> None:
    """Check rule `stored-after-predecessor`."""
    predecessor = predecessor_of(entry.entry_id, entry.offset)
    if predecessor is not None and final.is_junk(predecessor):
        raise FinalLogError(f"the predecessor {predecessor} of the entry at {entry.offset} is junk")


async def _inspect(
    driver: Driver, address: Address, parts: list[Range]
) -> dict[int, InspectedOffset]:
    stored: dict[int, InspectedOffset] = {}
    for part in parts:
        at = part.start
        while at < part.end:
            end = Offset(min(at + INSPECTED_OFFSETS, part.end))
            reply = await _inspect_part(driver, address, Offset(at), end)
            stored |= {each.offset: each for each in reply.offsets if not each.tentative}
            at = reply.end
    return stored


async def _inspect_part(driver: Driver, address: Address, start: Offset, end: Offset) -> Inspected:
    for _ in range(_BUSY_MAX):
        request = Inspect(driver.new_request(), start, end)
        try:
            reply = await driver.ask(address, request, INSPECT_BUDGET_S)
        except UnansweredError as error:
            raise FinalLogError(f"the unit at {address} did not report its content") from error
        if isinstance(reply, Inspected):
            return reply
        if not isinstance(reply, Refused) or reply.reason is not Reason.BUSY:
            raise FinalLogError(f"the unit at {address} did not report its content: {reply}")
        await driver.sleep(_BUSY_S)
    raise FinalLogError(f"the unit at {address} is still busy after {_BUSY_MAX} attempts")

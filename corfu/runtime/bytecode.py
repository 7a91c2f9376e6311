"""Reads from a frame's bytecode what it is doing, and whether an exception there is safe."""

from __future__ import annotations

import dis
from bisect import bisect_right
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType

_CLEANUP_METHODS = frozenset({"__exit__", "__aexit__", "__del__"})


def line_mentions(code: CodeType, line: int, *names: str) -> bool:
    """Return True if a line has an identifier that contains one of `names`."""
    return any(name in each.argrepr for each in _instructions_of(code, line) for name in names)


def has_unprotected_jump(frame: FrameType) -> bool:
    """Return True if an exception at the start of this loop could skip an enclosing statement.

    Within one line, Python raises it at the backward jump. Python 3.12 leaves some of those out of
    the ranges of `with` and `try` statements.
    """
    handlers = _exception_handlers(frame.f_code)
    line = _instructions_of(frame.f_code, frame.f_lineno)
    jumps = (each.offset for each in line if each.opname == "JUMP_BACKWARD")
    return frame.f_lasti in handlers and not all(each in handlers for each in jumps)


def is_cleaning_up(frame: FrameType) -> bool:
    """Return True if a frame is in a `finally` or `except` block, or a method like `__exit__`."""
    if frame.f_code.co_name in _CLEANUP_METHODS:
        return True
    offsets, are_cleanup = _cleanup_instructions(frame.f_code)
    # During a call, Python 3.11 may point into the cache that follows the instruction.
    return are_cleanup[bisect_right(offsets, frame.f_lasti) - 1]


@lru_cache(maxsize=256)
def _cleanup_instructions(code: CodeType) -> tuple[list[int], list[bool]]:
    """Return the offset of each instruction, and whether it is in a `finally` or `except` block."""
    instructions = list(dis.get_instructions(code))
    names = {each.offset: each.opname for each in instructions}
    handlers = _exception_handlers(code)

    def handles_exception(offset: int) -> bool:
        # A block begins with PUSH_EXC_INFO, and its own handler with COPY.
        while (target := handlers.get(offset)) is not None and names[target] != "COPY":
            offset = handlers[target] if names[target] == "PUSH_EXC_INFO" else target
        return target is not None

    # A `finally` block is compiled once for exceptions, and once for each other way into it.
    found = {(e.opname, e.positions) for e in instructions if handles_exception(e.offset)}
    return list(names), [(each.opname, each.positions) in found for each in instructions]


def _exception_handlers(code: CodeType) -> dict[int, int]:
    """Return the offset of the innermost exception handler, for each offset that has one."""
    entries = vars(dis.Bytecode(code))["exception_entries"]
    return {offset: each.target for each in entries for offset in range(each.start, each.end)}


def _instructions_of(code: CodeType, line: int) -> Iterator[dis.Instruction]:
    for each in dis.get_instructions(code):
        if each.positions is not None and each.positions.lineno == line:
            yield each

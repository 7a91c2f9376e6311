"""A handler's coroutine, run in its own context."""

import types
from contextvars import ContextVar, copy_context

import pytest

from corfu.groups.handler_calls import start_in_context

TENANT = ContextVar("tenant")


@types.coroutine
def suspend():
    yield


@pytest.mark.parametrize("is_handler_first", [False, True])
def test_abandoned_call_is_finalized_in_any_order(is_handler_first):
    cleanups = []

    async def handle():
        TENANT.set("a")
        try:
            await suspend()
        finally:
            cleanups.append(TENANT.get(None))

    work = handle()
    rest = start_in_context(copy_context(), work)
    next(rest)
    if is_handler_first:
        work.close()
    rest.close()
    assert cleanups == [None if is_handler_first else "a"]

"""`FunctionCall`: marks the code that a transaction's function runs, to refuse its writes.

The mark is a context variable. It reaches the tasks that the function starts, and the calls that
`corfu.sync` makes for it in the log's thread, but no unrelated task or thread.
"""

from __future__ import annotations

from contextvars import ContextVar

from corfu.errors import WriteInTransactionError
from corfu.fastpath import native

FUNCTION_CALLS: ContextVar[tuple[FunctionCall, ...]] = ContextVar("corfu_functions", default=())
"""The calls from which the present code descends, outermost first. Some may have ended."""


class FunctionCall:
    """One call of a function of `Log.transact` or `Member.process`, as a context manager."""

    __slots__ = ("log",)

    def __init__(self, log: object) -> None:
        self.log: object | None = log
        """The `LogContext.identity` of the transaction's log, or None once the call has ended."""

    def __enter__(self) -> None:
        if (module := native()) is not None:
            # Until the first transaction of the process, the fast path does not read the variable.
            module.watch_function_calls(FUNCTION_CALLS)
        FUNCTION_CALLS.set((*FUNCTION_CALLS.get(), self))

    def __exit__(self, *_error: object) -> None:
        self.log = None
        # The garbage collector may close an abandoned call in another context.
        if (calls := FUNCTION_CALLS.get()) and calls[-1] is self:
            FUNCTION_CALLS.set(calls[:-1])


def check_outside_function(log: object) -> None:
    """Raise WriteInTransactionError if the caller is in a running function of this log.

    `log` is a `LogContext.identity`.
    """
    calls = FUNCTION_CALLS.get()
    if any(call.log == log for call in calls):
        raise WriteInTransactionError(
            "a transaction's function must write only through its `tx`, because it may be called "
            "again or not be committed: use tx.append, tx.put or tx.delete, or make this call "
            "outside the function"
        )
    # A task that has outlived its function returns to the fast path.
    FUNCTION_CALLS.set(tuple(call for call in calls if call.log is not None))

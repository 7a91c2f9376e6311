"""Has another thread call a function while it runs Python code. Nothing is raised in it.

`sys.settrace` affects only its caller, and would slow every call if it were set in advance. The
callers of a hook's `request` and `cancel` must hold a common lock.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable
from types import CodeType, FrameType

from corfu.runtime.threads import thread_id

if sys.version_info >= (3, 12):
    _TOOL_IDS = (4, 3)
    """The ids of `sys.monitoring` that Python reserves for no kind of tool."""

    def current_thread() -> int:
        """Return the value that identifies the calling thread to a `ThreadHook`."""
        return thread_id()

    class ThreadHook:
        """A function that a thread calls on request, with the frame that it is running."""

        def __init__(self, function: Callable[[FrameType], None]) -> None:
            self._function = function
            self._tool: int | None = None
            self._requests: dict[int, set[CodeType]] = {}
            self._pending: set[int] = set()

        def request(self, thread: int, codes: Iterable[CodeType]) -> None:
            """Have a live thread make the call by its next iteration of a loop in `codes`."""
            if self._tool is None:
                self._tool = next((n for n in _TOOL_IDS if not sys.monitoring.get_tool(n)), None)
                if self._tool is None:
                    return
                sys.monitoring.use_tool_id(self._tool, "corfu")
                sys.monitoring.register_callback(self._tool, sys.monitoring.events.JUMP, self._call)
            self._pending.add(thread)
            for code in codes:
                self._requests.setdefault(thread, set()).add(code)
                sys.monitoring.set_local_events(self._tool, code, sys.monitoring.events.JUMP)

        def cancel(self) -> None:
            """Withdraw the requests for the calling thread."""
            self._pending.discard(thread := current_thread())
            for code in self._requests.pop(thread, set()).difference(*self._requests.values()):
                assert self._tool is not None
                sys.monitoring.set_local_events(self._tool, code, 0)

        def _call(self, *_: object) -> None:
            if (thread := current_thread()) in self._pending:
                self._pending.discard(thread)
                self._function(sys._getframe(1))

else:
    _thread_state = ctypes.PYFUNCTYPE(ctypes.c_void_p)(("PyThreadState_Get", ctypes.pythonapi))
    _set_trace = ctypes.PYFUNCTYPE(
        ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.py_object
    )(("_PyEval_SetTrace", ctypes.pythonapi))

    def current_thread() -> int:
        """Return the value that identifies the calling thread to a `ThreadHook`."""
        thread: int = _thread_state()
        return thread

    class ThreadHook:
        """A function that a thread calls on request, with the frame that it is running.

        Python 3.11 lacks `sys.monitoring`, so this replaces the thread's trace function.
        """

        def __init__(self, function: Callable[[FrameType], None]) -> None:
            self._function = function

        def request(self, thread: int, codes: Iterable[CodeType]) -> None:
            """Have a live thread make the call by its next iteration of a loop in `codes`."""
            # A trace function is written in C, gets this object first, and returns 0.
            _set_trace(thread, ctypes.pythonapi.PyObject_IsTrue, self)

        def cancel(self) -> None:
            """Withdraw the requests for the calling thread."""
            sys.settrace(None)

        def __bool__(self) -> bool:
            sys.settrace(None)
            self._function(sys._getframe(1))
            return False

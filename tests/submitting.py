"""The blocking API's `submit` without its thread, for tests in virtual time."""

from __future__ import annotations

import asyncio

from corfu.sync.submitter import Submitter


class Submitting:
    """A `Submitter` in the running loop. `python_calls` counts the records that Python added."""

    def __init__(self, log, native):
        self.submitter = Submitter(log.internals, asyncio.get_running_loop(), log.internals.check)
        self.python_calls = 0
        self._log = log
        self._native = native

    def to(self, name):
        """Return the `submit` of a stream, or of the log if `name` is None."""

        def submit(data, *, timeout=None, **labels):
            self.python_calls += 1
            record = data if name is None else self._log.stream(name).record(data, **labels)
            return self.submitter.submit(record, timeout)

        if self._native is None:
            return submit
        return self.submitter.fast_path(self._native, name, submit)

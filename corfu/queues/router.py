"""`DispatcherRouter`: takes a worker's requests to a dispatcher, and runs one if it must."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing

from corfu.api.context import LEAVE_S
from corfu.api.internals import LogInternals
from corfu.errors import CorfuError, UsageError
from corfu.groups.group_connection import ClusterGroupConnection, GroupConnection
from corfu.queues.context import WorkerContext
from corfu.queues.dispatcher import QueueDispatcher
from corfu.queues.relay import CallPoller, QueueRelay
from corfu.queues.requests import DispatcherReply, QueueStatus, Request
from corfu.queues.tasks import WorkerTasks


class DispatcherRouter:
    """Serves one request at a time. Without a leader that relays, each worker is a dispatcher."""

    def __init__(
        self,
        context: WorkerContext,
        log: LogInternals,
        connection: GroupConnection,
        tasks: WorkerTasks,
        on_status: Callable[[QueueStatus], None],
    ) -> None:
        self._context = context
        self._log = log
        self._connection = connection
        self._tasks = tasks
        self._on_status = on_status
        self._relay: QueueRelay | None = None
        if isinstance(connection, ClusterGroupConnection):
            self._relay = QueueRelay(connection, context.options.name, context.worker)
        self._own: tuple[QueueDispatcher, asyncio.Task[None]] | None = None

    @property
    def is_idle(self) -> bool:
        """False if a dispatcher runs here that may have to evict a worker. Thread-safe."""
        return (own := self._own) is None or (own[0].is_idle and not own[0].has_claims)

    def on_heartbeat(self) -> None:
        """See `QueueDispatcher.request_check`."""
        if (own := self._own) is not None:
            own[0].request_check()

    async def call(self, request: Request) -> DispatcherReply | UsageError:
        """Return the reply to a request, or the refusal of its dead letters.

        This waits through outages, and raises the errors of the queue's table.
        """
        is_repeated = False
        while True:
            if self._own is None:
                if self._relay and (reply := await self._relay.call(request, self._on_status)):
                    return reply
                new = QueueDispatcher(self._context, self._log, self._connection, self._on_status)
                if is_repeated and not (self._relay and self._relay.is_appointed):
                    # The leader has another dispatcher, but cannot relay this request to it.
                    new.keep(request)
                is_repeated = True
                self._own = new, self._tasks.start(self._dispatch(new))
            dispatcher, task = self._own
            answer: asyncio.Future[DispatcherReply | UsageError] = task.get_loop().create_future()
            dispatcher.submit(request, answer.set_result)
            await asyncio.wait((answer, task), return_when=asyncio.FIRST_COMPLETED)
            if answer.done():
                return answer.result()
            task.result()
            self._own = None

    async def finish(self) -> None:
        """Hand the queue to another dispatcher, if this worker runs one."""
        if self._own is not None:
            dispatcher, task = self._own
            dispatcher.stop()
            await asyncio.wait((task,), timeout=LEAVE_S)

    async def _dispatch(self, dispatcher: QueueDispatcher) -> None:
        async with aclosing(dispatcher):
            if self._relay is None:
                await dispatcher.run()
            else:
                await self._dispatch_for_all(dispatcher, CallPoller(self._relay, dispatcher))
            if self._context.is_closing:
                await dispatcher.finish_checkpoint()

    async def _dispatch_for_all(self, dispatcher: QueueDispatcher, poller: CallPoller) -> None:
        try:
            async with aclosing(WorkerTasks(self._context.buffer.fail)) as tasks:
                tasks.start(poller.run())
                await dispatcher.run()
        except CorfuError:
            # The other workers learn of an error in the table only as dispatchers.
            await poller.resign()
            raise
        await poller.resign()

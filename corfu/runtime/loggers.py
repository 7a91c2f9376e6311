"""The `logging` loggers of clients and gateways."""

from __future__ import annotations

import logging
import os
import socket

LOG = logging.getLogger("corfu.client")
"""The client's logger. Until the program configures logging, only `warn_always` prints."""
LOG.addHandler(logging.NullHandler())

GATEWAY_LOG = logging.getLogger("corfu.gateway")
GATEWAY_LOG.addHandler(logging.NullHandler())


def warn_always(text: str, *args: object, error: BaseException | None = None) -> None:
    """Log a warning about failed or discarded work, to stderr if logging is not configured."""
    LOG.warning(text, *args, exc_info=error, stacklevel=2)
    # The first handler is the NullHandler above, which would disable `logging.lastResort`.
    is_configured = LOG.handlers[1:] or (LOG.parent is not None and LOG.parent.hasHandlers())
    if not is_configured and logging.lastResort is not None and LOG.isEnabledFor(logging.WARNING):
        info = None if error is None else (type(error), error, error.__traceback__)
        logging.lastResort.handle(
            LOG.makeRecord(LOG.name, logging.WARNING, "", 0, text, args, info)
        )


def log_opened(client_id: str, log: str) -> None:
    """Log the client id, host and process of a newly opened log."""
    if LOG.isEnabledFor(logging.INFO):
        host = socket.gethostname()
        LOG.info("client %s on host %s, process %d: opened %s", client_id, host, os.getpid(), log)

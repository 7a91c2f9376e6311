"""The `logging` loggers of clients and gateways."""

from __future__ import annotations

import logging
import os
import socket

LOG = logging.getLogger("corfu.client")
"""The client's logger. It is silent until the program configures logging."""
LOG.addHandler(logging.NullHandler())

GATEWAY_LOG = logging.getLogger("corfu.gateway")
GATEWAY_LOG.addHandler(logging.NullHandler())


def log_opened(client_id: str, log: str) -> None:
    """Log the client id, host and process of a newly opened log."""
    if LOG.isEnabledFor(logging.INFO):
        host = socket.gethostname()
        LOG.info("client %s on host %s, process %d: opened %s", client_id, host, os.getpid(), log)

"""What clients tell the program's own log."""

from __future__ import annotations

import logging
import os
import socket

LOG = logging.getLogger("corfu.client")
"""Nobody hears it before the program has logging set up."""
LOG.addHandler(logging.NullHandler())

GATEWAY_LOG = logging.getLogger("corfu.gateway")
GATEWAY_LOG.addHandler(logging.NullHandler())


def log_opened(client_id: str, log: str) -> None:
    """Say which client of which log this process is from now on."""
    if LOG.isEnabledFor(logging.INFO):
        host = socket.gethostname()
        LOG.info("client %s on host %s, process %d: opened %s", client_id, host, os.getpid(), log)

"""Broken links and lossy servers: how the leader reports them, and tools describe them. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping

from corfu.messages import LossyServer, NetworkFaults, ServerId, ServerLink

_SERVER = r"(unit|replica)_(\d{1,20})"
_BROKEN = re.compile(f"broken_link_{_SERVER}_{_SERVER}")
_LOSSY = re.compile(f"loss_percent_{_SERVER}")


def fault_counters(faults: NetworkFaults) -> dict[str, int]:
    """Return the leader's counters for its findings."""
    counters = {f"broken_link_{link.first}_{link.second}": 1 for link in faults.broken}
    for each in faults.lossy:
        counters[f"loss_percent_{each.server}"] = each.loss_percent
        counters[f"peer_loss_percent_{each.server}"] = each.others_percent
    return {name.replace(" ", "_"): value for name, value in counters.items()}


def faults_in(counters: Mapping[str, int]) -> NetworkFaults:
    """Return the findings in the leader's counters."""
    broken = []
    lossy = []
    for name, value in counters.items():
        if match := _BROKEN.fullmatch(name):
            broken.append(ServerLink(_server(match[1], match[2]), _server(match[3], match[4])))
        elif match := _LOSSY.fullmatch(name):
            others = counters.get(f"peer_{name}", 0)
            lossy.append(LossyServer(_server(match[1], match[2]), value, others))
    return NetworkFaults(tuple(broken), tuple(lossy))


def _server(kind: str, number: str) -> ServerId:
    return ServerId(kind == "replica", int(number))

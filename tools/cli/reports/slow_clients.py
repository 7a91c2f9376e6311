"""The clients that hold offsets longest, as text and JSON."""

from __future__ import annotations

from corfu.messages import SlowClient
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.tables import counted

REMEDY = (
    "slow clients delay the readers of their streams: check these processes for blocking calls, "
    "CPU-bound threads, CPU limits, crashes and a slow network"
)


def client_name(client: SlowClient) -> str:
    """Return what an operator needs to find the client's process."""
    if (process := client.process) is None:
        return str(client.address)
    program, host = escape_name(process.program), escape_name(process.host)
    return f"{program} (pid {process.pid} on {host}, {client.address})"


def slow_client_text(client: SlowClient) -> str:
    """Describe a slow client in one line."""
    facts = []
    if client.held_ms:
        facts.append(f"held offsets for {client.held_ms:,} ms (longest {client.longest_ms:,} ms)")
    if client.filled:
        facts.append(f"left {counted(client.filled, 'offset')} unwritten")
    if client.stall_ms:
        facts.append(f"stalled for up to {client.stall_ms:,} ms")
    if client.streams:
        facts.append(f"writes to {', '.join(map(escape_name, client.streams))}")
    when = "now" if client.offsets else f"{client.ago_ms // 1000} s ago"
    return f"slow client {client_name(client)}, {when}: {'; '.join(facts)}"


def slow_client_json(client: SlowClient) -> dict[str, object]:
    """Return a slow client as JSON."""
    process = client.process
    return {
        "address": str(client.address),
        "host": process and process.host,
        "program": process and process.program,
        "pid": process and process.pid,
        "streams": list(client.streams),
        "held_ms": client.held_ms,
        "longest_ms": client.longest_ms,
        "filled": client.filled,
        "stall_ms": client.stall_ms,
        "ago_ms": client.ago_ms,
        "offsets": list(client.offsets),
        "text": slow_client_text(client),
    }

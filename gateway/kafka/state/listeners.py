"""Listeners: the addresses at which gateways accept Kafka clients.

A client is only ever given addresses of the listener on which it has connected. The listeners of
different gateways correspond if their names and their use of TLS are equal.
"""

from __future__ import annotations

from msgspec import Struct

LISTENERS_MAX = 16
"""Limit on the listeners of one gateway."""


class Listener(Struct, frozen=True, array_like=True):
    """A listener's name and advertised address, and whether clients must use TLS."""

    name: str
    host: str
    port: int
    tls: bool

    @property
    def title(self) -> str:
        """The text that identifies corresponding listeners, as shown to operators."""
        return f"{self.name}/TLS" if self.tls else self.name

    @property
    def is_valid(self) -> bool:
        """Whether the fields fit into Kafka's responses."""
        return 0 < self.port < 2**16 and len(self.host) < 256 and len(self.name) < 256


def default_listener_name(*, tls: bool) -> str:
    """Return the name of a listener that was given none, which is that of Kafka's protocol."""
    return "SSL" if tls else "PLAINTEXT"

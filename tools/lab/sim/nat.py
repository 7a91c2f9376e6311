"""Simulated NAT that gives a client another port for each server, as `fully-random` does."""

from __future__ import annotations

from corfu.types import Address


class SimNat:
    """The mappings of a NAT. A public address admits only the server for which it was created."""

    def __init__(self) -> None:
        self.clients: set[Address] = set()
        """The private addresses behind this NAT."""
        self._public: dict[tuple[Address, Address], Address] = {}
        self._private: dict[Address, Address] = {}

    def outbound(self, client: Address, server: Address) -> Address:
        """Return the source address that a server sees for a client."""
        if (client, server) not in self._public:
            host, port = divmod(len(self._private), 60_000)
            public = self._public[client, server] = Address(f"10.8.0.{host + 1}", 1024 + port)
            self._private[public] = client
        return self._public[client, server]

    def inbound(self, source: Address, target: Address) -> Address:
        """Return the client that gets a datagram, or `target` if no mapping admits it."""
        client = self.private(target)
        return client if self._public.get((client, source)) == target else target

    def private(self, address: Address) -> Address:
        """Return the client that has or had a public address. Other addresses are unchanged."""
        return self._private.get(address, address)

    def forget(self) -> None:
        """Drop all mappings, as a restart of the router does."""
        self._public.clear()

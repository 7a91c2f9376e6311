"""Simulated NAT, with a port for each server (as `fully-random`) or for each client."""

from __future__ import annotations

from corfu.types import Address


class SimNat:
    """The mappings of a NAT. A public address admits only the servers that it has sent to."""

    def __init__(self) -> None:
        self.clients: set[Address] = set()
        """The private addresses behind this NAT."""
        self.shares_ports = False
        """Whether all servers see a client under the same address."""
        self._shared: dict[Address, Address] = {}
        self._public: dict[tuple[Address, Address], Address] = {}
        self._private: dict[Address, Address] = {}

    def outbound(self, client: Address, server: Address) -> Address:
        """Return the source address that a server sees for a client."""
        if (client, server) not in self._public:
            host, port = divmod(len(self._private), 60_000)
            public = Address(f"10.8.0.{host + 1}", 1024 + port)
            if self.shares_ports:
                public = self._shared.setdefault(client, public)
            self._public[client, server] = public
            self._private[public] = client
        return self._public[client, server]

    def inbound(self, source: Address, target: Address) -> Address:
        """Return the client that gets a datagram, or `target` if no mapping admits it."""
        client = self.private(target)
        return client if self._public.get((client, source)) == target else target

    def private(self, address: Address) -> Address:
        """Return the client that has or had a public address. Other addresses are unchanged."""
        return self._private.get(address, address)

    def forget(self, *, keeps_ports: bool = False) -> None:
        """Drop all mappings, as a router's restart does. A firewall's reload keeps the ports."""
        self._public.clear()
        if not keeps_ports:
            self._shared.clear()

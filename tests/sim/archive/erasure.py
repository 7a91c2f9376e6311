"""Writes a value that tests erase, and purges it."""

from corfu.admin.erasures import ErasureClient
from corfu.admin.waiting import Waiter

SECRET = b"personal-data"


def holders(scenario):
    """Return the servers that have `SECRET` in a file."""
    return {
        host.name
        for host in (*scenario.units, *scenario.archivers, *scenario.replicas)
        for name in host.disk.names()
        if SECRET in host.disk.read(name, 0, host.disk.size(name))
    }


async def write_both(log):
    stream = log.stream("a")
    await stream.append_many([stream.record(SECRET, key="ann"), stream.record(b"kept", key="bob")])


async def purge(log, *wiped):
    now = log.endpoint.now
    await ErasureClient(log.archive, Waiter(now, now() + 15)).purge_erased(None, wiped)

"""Writes a value that tests erase, and purges it."""

from corfu.admin.erasures import ErasureClient, Waiter

SECRET = b"personal-data"


async def write_both(log):
    stream = log.stream("a")
    await stream.append_many([stream.record(SECRET, key="ann"), stream.record(b"kept", key="bob")])


async def purge(log, *wiped):
    now = log.endpoint.now
    await ErasureClient(log.archive, Waiter(now, now() + 15)).purge_erased(None, wiped)

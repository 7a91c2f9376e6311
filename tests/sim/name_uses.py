"""The native uses of a name, for tests that delete one and begin another."""

from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream

NATIVE_USES = "stream", "guarded", "table"


async def write(log, use, name, data):
    if use == "table":
        await log.table(name).put(data, data)
    elif use == "guarded":
        stream = await guarded_stream(log, name)
        await stream.append(data, unchanged_since=await log.tail())
    else:
        await log.stream(name).append(data)


async def delete(log, use, name):
    await (log.table(name).drop() if use == "table" else log.stream(name).delete(timeout=120))


async def read(log, name):
    return [each.data async for each in log.stream(name).scan()]

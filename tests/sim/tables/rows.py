"""Writers of the rows that the tests of lookups read."""

from corfu.formats import conditions
from corfu.messages import GetStreamTokenIf


async def fill(log, count=500, value="0"):
    """Write more rows than a table has that is read as a whole."""
    await log.transact(lambda tx: [tx.put(log.table("t"), str(n), value) for n in range(count)])


async def hold_token(log, name, key):
    """Take a token for a row, and never write it."""
    cluster, id_ = log.internals.backend.cluster, log.internals.backend.guarded[name].id
    hashes = conditions.Condition.always({id_: [key]}).hashes
    request = GetStreamTokenIf(
        log.endpoint.new_request(), cluster.layout.epoch, 1, 0, 0, 0, 0,
        snapshot=0, reads=0, hashes=hashes, streams=(id_,),
    )  # fmt: skip
    return (await log.endpoint.ask(cluster.leader, request, 1)).offset

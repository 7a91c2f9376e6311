"""Test helper: a trim that destroys gateway state, as an operator can request."""

from corfu.client.directory.trim_holds import release_trim_limit


async def release_and_trim(log, mark):
    await release_trim_limit(log, log.endpoint.now() + 10)
    await log.trim(mark, force=True)

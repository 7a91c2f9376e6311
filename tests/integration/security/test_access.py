"""The permissions and error messages of each access key, in a real cluster."""

import asyncio
import os

import pytest

import corfu
import corfu.sync
from corfu.client.directory.keys import KeyAdmin
from corfu.keys import ClusterKey, Role, parse_key
from corfu.messages import GetToken
from tests.integration.running import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

SOON_S = 10
"""Far below the timeout of a call, also on a busy machine."""


async def refused(text, call):
    with pytest.raises(corfu.AccessError, match=text) as caught:
        await asyncio.wait_for(call, SOON_S)
    assert "\n" not in str(caught.value)


async def check_reader(reader, writer):
    await refused("appending takes a writer's key", reader.append(b"no"))
    await refused("takes a writer's key", reader.stream("orders").append(b"no"))
    await refused("filling takes a writer's key", reader.fill(0))
    with pytest.raises(corfu.AccessError):
        reader.submit(b"no")
    # A writer dies with three tokens. The reader may not fill them, and gets past all the same.
    request = writer.endpoint.new_request()
    tokens = GetToken(request, writer.epoch, 3, request.sequence, 0, 0, 0)
    await writer.internals.backend.cluster.ask_leader(
        tokens, writer.endpoint.now() + SOON_S, "tokens"
    )
    await writer.stream("orders").append(b"two")
    assert [record.data async for record in reader.scan()] == [b"one", b"two"]


@pytest.mark.rule("refused-hears-why")
@pytest.mark.parametrize("fast_path", ["on", pytest.param("off", marks=pytest.mark.more)])
async def test_programs_are_limited_to_their_roles_and_errors_explain_why(
    tmp_path, monkeypatch, fast_path
):
    if fast_path == "off":
        monkeypatch.setattr("corfu.client.connecting.native", lambda: None)
        monkeypatch.setattr("corfu.runtime.endpoint.compiled", lambda: None)
    async with (
        local_cluster(tmp_path, sequencers=3, chains=1, replicas=2, keys=True) as running,
        corfu.connect(running.cluster, key=running.key) as admin,
    ):
        keys, deadline = KeyAdmin(admin.internals.backend.cluster), admin.endpoint.now() + 60

        async def connect(role):
            made = await keys.create(role, str(role), deadline)
            return await corfu.connect(running.cluster, key=parse_key(made.key))

        foreign = ClusterKey.new(b"another!", os.urandom).first_admin()
        await refused("requires a key", corfu.connect(running.cluster))
        await refused("or another cluster", corfu.connect(running.cluster, key=foreign))
        reader, writer = await connect(Role.READER), await connect(Role.WRITER)
        try:
            await writer.stream("orders").append(b"one")
            await refused("trimming takes an admin's key", writer.trim(1))
            await check_reader(reader, writer)

            async def consume():
                async with reader.group("mailer", streams=["orders"]) as member:
                    async for record in member:
                        if record.data == b"two":
                            await keys.revoke("reader", deadline)

            await refused("was revoked", consume())
            await keys.revoke("writer", deadline)
            with pytest.raises(corfu.AppendError, match="was revoked"):
                await asyncio.wait_for(writer.append(b"late"), SOON_S)
            await refused("was revoked", writer.tail())
        finally:
            await reader.close()
            await writer.close()

        def count():
            with corfu.sync.connect(running.cluster) as log:
                return len(list(log.scan()))

        monkeypatch.setenv("CORFU_KEY", str(running.key))
        assert await asyncio.to_thread(count) == 2

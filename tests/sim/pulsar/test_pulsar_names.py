"""Pulsar names that no stream can have, in the binary protocol and the admin API."""

from urllib.parse import quote_plus

import pytest

from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.names import NAME_BYTES_MAX, parse_topic
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.keys import Role
from tests.pulsar_bodies import body_of
from tests.sim.kinesis.site import KinesisScenario, kinesis_test
from tests.sim.pulsar_clients import refusal
from tests.sim.pulsar_site import Site

pytestmark = pytest.mark.more

NAMES = "a b", "a+b", "a%20b", "订单?#", "pulsar:topics", "n" * NAME_BYTES_MAX


@kinesis_test(keys="on", unit_journal_bytes=4 << 20)
async def test_names_are_the_same_in_commands_and_in_the_paths_of_javas_admin_client(scenario):
    site = await Site.open(scenario, has_keys=True)
    token = await site.token("boss", Role.ADMIN)

    async def admin(method, path, body=None):
        status, result = await site.rest(token, method, f"admin/v2/{path}", body)
        assert status < 300, result
        return result

    await admin("PUT", "namespaces/t:1/n=2", {"deduplicationEnabled": True})
    for name in (*NAMES, NAMES[0]):
        topic, path = f"persistent://t:1/n=2/{name}", f"persistent/t:1/n=2/{quote_plus(name)}"
        client = await site.connect(token)
        await client.request(Command.PRODUCER, topic=topic, producer_id=1, producer_name=name)
        await admin("PUT", f"{path}/subscription/{quote_plus(quote_plus(name))}")
        client.publish(body_of(b"x"))
        await client.expect(Command.SEND_RECEIPT)
        await admin("PUT", f"{path}/unload")
        await (await (await site.connect(token)).consume(topic, name)).expect(Command.MESSAGE)
        assert await admin("GET", f"{path}/subscriptions") == [name]
        assert await admin("GET", "persistent/t:1/n=2") == [topic]
        await admin("DELETE", f"{path}?force=true")
    assert (await site.rest(token, "PUT", "admin/v2/persistent/t:1/n=2/%ff"))[0] == 400


@kinesis_test()
async def test_escaped_stream_name_is_no_second_name_of_its_topic(scenario):
    client = await (await (await Site.open(scenario)).connect()).produce("a b")
    refused = await refusal(client.produce(parse_topic("a b").stream, 2))
    assert refused is ServerError.NOT_ALLOWED_ERROR


@kinesis_test()
async def test_subscription_name_in_a_path_is_decoded_twice(scenario):
    site, path = await Site.open(scenario), "admin/v2/persistent/public/default/t"
    for created in ("", "/subscription/a%252Bb", "/subscription/a%2Bb"):
        assert (await site.rest(None, "PUT", path + created))[0] == 204
    for status in (204, 404):
        assert (await site.rest(None, "DELETE", f"{path}/subscription/a%2Bb"))[0] == status
        assert await site.rest(None, "GET", f"{path}/subscriptions") == (200, ["a+b"])


@kinesis_test()
async def test_policies_and_roles_that_would_not_apply_are_refused(scenario):
    site = await Site.open(scenario, has_keys=False)

    async def put(path, body):
        return (await site.rest(None, "PUT", f"admin/v2/{path}", body))[0]

    retention = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    assert await put("namespaces/t/n", {"retention_policies": retention}) == 412
    defaults = {"retention_policies": None, "auth_policies": {"namespace_auth": {}}}
    assert await put("namespaces/t/n", defaults | {"schema_compatibility_strategy": "FULL"}) == 204
    path = "admin/v2/namespaces/t/n/schemaCompatibilityStrategy"
    assert await site.rest(None, "GET", path, None) == (200, "FULL")


@pytest.mark.parametrize("has_keys", [False, True])
def test_grants_are_refused_unless_every_client_has_all_rights(has_keys):
    async def run(scenario):
        site = await Site.open(scenario, has_keys=has_keys)
        token = await site.token("ada", Role.ADMIN) if has_keys else None
        for path, body in (
            ("tenants/t", {"adminRoles": ["ada"]}),
            ("namespaces/t/n", {"auth_policies": {"namespace_auth": {"anonymous": ["produce"]}}}),
        ):
            status, _ = await site.rest(token, "PUT", f"admin/v2/{path}", body)
            assert status == (412 if has_keys else 204)

    KinesisScenario(0, archivers=0, **({"keys": "on"} if has_keys else {})).play(run)

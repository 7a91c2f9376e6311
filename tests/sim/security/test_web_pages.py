"""A web page cannot use a gateway without a key through its visitor's browser."""

import pytest

from corfu.gateway.pulsar.admin.app import AdminApp
from corfu.gateway.pulsar.authentication import TokenAuthenticator
from tests.sim import pulsar_site
from tests.sim.kinesis.site import Exchange, RefusedError, kinesis_test

TOPIC = "admin/v2/persistent/public/default/orders"
REBOUND = {"host": "evil.example:8080", "origin": "http://evil.example:8080"}
CROSS_SITE = {"host": "127.0.0.1:8080", "origin": "http://evil.example"}


@kinesis_test()
async def test_pulsar_admin_api_checks_host_and_origin(scenario):
    site = await pulsar_site.Site.open(scenario)
    authenticate = TokenAuthenticator(site.service.log, has_key=False).authenticate

    async def status(method, path, headers):
        pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
        return (await site.rest("", method, TOPIC + path, headers=pairs))[0]

    assert await status("PUT", "", {}) == await status("PUT", "/subscription/billing", {}) == 204
    skip = "POST", "/subscription/billing/skip_all"
    for is_local in (True, False):
        site.app = AdminApp(site.service, authenticate, ("gateway",), is_local=is_local)
        assert await status(*skip, REBOUND) == 421
        assert await status(*skip, CROSS_SITE) == 403
        assert await status(*skip, {"host": "localhost", "sec-fetch-site": "same-site"}) == 403
        for host in ("127.0.0.1:8080", "[::1]:8080", "Gateway"):
            assert await status(*skip, {"host": host}) == 204
        other_name = await status("GET", "/subscriptions", {"host": "balancer"})
        assert other_name == (421 if is_local else 200)


@kinesis_test()
async def test_kinesis_gateway_refuses_the_requests_of_web_pages(scenario):
    client = await scenario.kinesis("gateway")
    headers, body = client.prepare("ListStreams")
    assert (await Exchange(client.host, headers, [body]).result())["StreamNames"] == []
    for more in (REBOUND, CROSS_SITE):
        with pytest.raises(RefusedError, match="AccessDenied"):
            await Exchange(client.host, headers | more, [body]).result()

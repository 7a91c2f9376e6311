"""Logins by OAuth token and by certificate at Kafka and Pulsar gateways."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest

from corfu.admin.services import read_services
from corfu.cluster.rights import Operation, QuotaChange, QuotaKind, ResourceType, RightsChange, Rule
from corfu.errors import UnavailableError
from corfu.formats.batches import make_batch
from corfu.gateway.core import external_logins, jwks
from corfu.gateway.core.external_logins import ExternalLoginSettings
from corfu.gateway.core.identities import CLOCK_SKEW_S, LoginError, MappingRule
from corfu.gateway.core.tokens import TokenVerifier
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.authentication import TokenAuthenticator
from corfu.gateway.pulsar.connection import PulsarConnections
from corfu.gateway.pulsar.dispatch import CommandDispatcher
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.gateway.pulsar.reauthentication import GRACE_S
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.health.services import service_problems
from corfu.keys import Role
from corfu.tools.cli.gateways.listener_option import ALL_MECHANISMS
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost, SimConnection
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarTransport
from tests.issuer import AUDIENCE, ISSUER, Issuer
from tests.sim.cluster import keyed_test
from tests.sim.kafka_logins import FAILED, say

simulated = partial(keyed_test, replicas=1, chains=1, units_per_chain=1, spares=0)

REFRESH_S = 20
RULES = tuple(map(MappingRule.parse, ("boss=admin", "named=shop", "*=*")))


def with_certificate(transport, certificate):
    class Transport(transport):
        def get_extra_info(self, name, default=None):
            return certificate if name == "peercert" else super().get_extra_info(name, default)

    return Transport


class Site:
    """An issuer, and the settings of a gateway that trusts it."""

    def __init__(self, world):
        self.world, self.issuer = world, Issuer(lambda: world.loop.now)
        cache = jwks.JwksCache(lambda: self.issuer.read(), REFRESH_S, ISSUER)
        self.verifier = TokenVerifier(cache, ISSUER, [AUDIENCE], "sub", rules=RULES)
        self.second = Issuer(self.issuer.now)
        cache = jwks.JwksCache(self.second.read, REFRESH_S, "second")
        second = TokenVerifier(cache, "second", [AUDIENCE], "sub", rules=[MappingRule("*", "shop")])
        self.settings = ExternalLoginSettings(
            lambda: int(world.loop.now * 1000), (self.verifier, second)
        )

    def certificate(self, name, lifetime_s=600):
        expiry = datetime.fromtimestamp(self.world.loop.now + lifetime_s, UTC)
        return {"subject": [[("commonName", name)]], "notAfter": f"{expiry:%b %d %H:%M:%S %Y} GMT"}


class KafkaSite(Site):
    async def start(self):
        self.key = await self.world.create("shop")
        self.host = GatewayHost(self.world, "gateway")
        self.host.external_logins = self.settings
        self.host.start()
        await asyncio.sleep(1)
        return self

    def connect(self, certificate=None, role=None, *, has_certificate_logins=True):
        gateway, group = self.host.gateway, self.host.group
        connect = partial(gateway.connect, has_certificate_logins=has_certificate_logins)
        protocol = group.run(connect, role, gateway.broker.listeners[0], ALL_MECHANISMS)
        return with_certificate(SimConnection, certificate)(protocol, group, "test")

    async def log_in(self, name, lifetime_s=600):
        client = self.connect()
        assert (await bearer(client, self.issuer.token(name, lifetime_s))).session_lifetime_ms
        return client


async def is_served(client):
    try:
        return not (await client.ask(m.DescribeClusterRequest())).error_code
    except ConnectionResetError:
        return False


async def bearer(client, token, header="n,,"):
    assert not (await client.ask(m.SaslHandshakeRequest("OAUTHBEARER"))).error_code
    return await say(client, f"{header}\1auth=Bearer {token}\1extension=1\1\1")


async def refusal_of(client, token):
    first = await bearer(client, token)
    assert (first.error_code, first.auth_bytes) == (Code.NONE, b'{"status":"invalid_token"}')
    last = await say(client, "\1")
    assert (last.error_code, await is_served(client)) == (FAILED, False)
    return last.error_message


@pytest.mark.more
@simulated()
async def test_kafka_refuses_invalid_tokens_with_the_reason(world):
    site = await KafkaSite(world).start()
    for reason, token in site.issuer.invalid_tokens("shop").items():
        assert reason in await refusal_of(site.connect(), token)
        await bearer(anonymous := site.connect(role=Role.READER), token)
        assert not await is_served(anonymous)
    token = site.issuer.token("shop", 10**9, groups=["g" * 36] * 400)
    for header in ("", "n,a=admin,", f"n,,\1auth=Bearer {token}"):
        assert (await bearer(site.connect(), token, header)).error_code == FAILED
    lifetime_ms = (await bearer(site.connect(), token, "n,a=shop,")).session_lifetime_ms
    assert lifetime_ms == pytest.approx(external_logins.TOKEN_LOGIN_S_MAX * 1000, abs=100)
    assert (await site.log_in("boss")).connection.session.role is Role.ADMIN


@pytest.mark.more
@simulated()
async def test_kafka_login_expires_unless_the_same_name_reauthenticates(world):
    site = await KafkaSite(world).start()
    early, idle, never, unfinished, changed = [await site.log_in("shop", 3) for _ in range(5)]
    token = site.issuer.token("shop", 60)
    assert (await early.ask(m.SaslHandshakeRequest("PLAIN"))).error_code == Code.ILLEGAL_SASL_STATE
    assert 58_000 < (await bearer(early, token)).session_lifetime_ms <= 60_000
    assert "another name" in await refusal_of(changed, site.issuer.token("boss"))
    await unfinished.ask(m.SaslHandshakeRequest("OAUTHBEARER"))
    assert await is_served(never)
    await asyncio.sleep(3)
    await bearer(idle, token)
    assert [await is_served(e) for e in (early, idle, never, unfinished)] == [
        True,
        True,
        False,
        False,
    ]


@pytest.mark.more
@simulated()
async def test_kafka_logins_have_the_rights_quota_and_revocation_of_their_key(world):
    site = await KafkaSite(world).start()
    await world.create("ads", Role.TENANT)
    own = Rule(ResourceType.TOPIC, "ads.", True, Operation.ALL)
    change = RightsChange("ads", (own,), quotas=(QuotaChange(QuotaKind.PRODUCE, 50_000),))
    await (await world.log()).tenants.change([change], world.within())
    by_token, by_certificate = await site.log_in("ads"), site.connect(site.certificate("ads"))
    await by_token.ask(m.CreateTopicsRequest([m.CreateTopicsRequest.Topic("ads.t", 1, -1)]))
    batch = m.ProduceRequest.Partition(0, make_batch([(None, bytes(50_000), (), 1)]))
    topics = [m.ProduceRequest.Topic(name, [batch]) for name in ("ads.t", "bank")]
    # The first request of a connection may be larger than the limit before a login.
    for client in (by_certificate, by_token):
        response = await client.ask(m.ProduceRequest(acks=-1, topic_data=topics))
        codes = {each.name: each.partition_responses[0].error_code for each in response.responses}
        assert codes == {"ads.t": Code.NONE, "bank": Code.TOPIC_AUTHORIZATION_FAILED}
        assert response.throttle_time_ms > 0
    await by_token.ask(m.SaslHandshakeRequest("OAUTHBEARER"))
    await world.order("revoke", "ads")
    await asyncio.sleep(1.2)
    assert (by_token.is_closing(), by_certificate.is_closing()) == (True, True)
    assert "revoked" in await refusal_of(site.connect(), site.issuer.token("ads"))


@pytest.mark.more
@simulated()
async def test_kafka_certificate_logs_in_only_if_enabled_valid_and_without_sasl(world):
    site = await KafkaSite(world).start()
    shop = site.certificate("shop", 4)
    assert await is_served(client := site.connect(shop, Role.READER))
    assert client.connection.session.role is Role.WRITER
    assert (await client.ask(m.SaslHandshakeRequest("PLAIN"))).error_code == Code.ILLEGAL_SASL_STATE
    assert not await is_served(site.connect(shop, has_certificate_logins=False))
    assert not await is_served(site.connect())
    await bearer(with_bad_token := site.connect(shop), "x")
    assert not await is_served(with_bad_token)
    for name in ("admin", "boss", "nobody"):
        refused, with_sasl = (site.connect(site.certificate(name)) for _ in range(2))
        response = await refused.ask(m.MetadataRequest([m.MetadataRequest.Topic(name="t")]))
        assert response.topics[0].error_code == Code.TOPIC_AUTHORIZATION_FAILED
        assert (len(response.brokers), refused.is_closing()) == (1, True)
        await with_sasl.ask(m.ApiVersionsRequest())
        await with_sasl.ask(m.SaslHandshakeRequest("PLAIN"))
        await say(with_sasl, f"\0shop\0{site.key.text()}")
        assert await is_served(with_sasl)
    await asyncio.sleep(4)
    assert [await is_served(each) for each in (client, site.connect(shop))] == [False, False]


@pytest.mark.more
@simulated()
async def test_kafka_without_a_leader_reauthenticates_and_does_not_refuse_logins(world):
    site = await KafkaSite(world).start()
    client, token = await site.log_in("shop"), site.issuer.token("shop")
    world.leader.kill()
    assert (await bearer(client, token)).session_lifetime_ms
    by_certificate = site.connect(site.certificate("shop")).ask(m.MetadataRequest([]))
    for attempt in (bearer(site.connect(), token), by_certificate):
        with pytest.raises(ConnectionResetError):
            await attempt


@pytest.mark.more
@simulated()
async def test_jwks_follows_rotations_at_a_limited_rate_and_outlasts_an_outage(world):
    site = Site(world)
    issuer, cache = site.issuer, site.verifier.jwks
    verify, old = partial(site.verifier.verify, now_s=0), issuer.token("shop")
    issuer.is_down = True
    task = asyncio.create_task(cache.run())
    with pytest.raises(UnavailableError):
        await verify(old)
    issuer.is_down = False
    await verify(old)
    issuer.rotate()
    new, issuer.reads = issuer.token("shop"), 0
    await asyncio.gather(*(verify(new) for _ in range(20)))
    assert issuer.reads == 1

    del issuer.published[0]
    await asyncio.sleep(REFRESH_S + 0.1)
    started = world.loop.now
    for _ in range(3):
        with pytest.raises(LoginError):
            await verify(old)
    assert world.loop.now - started > 2 * jwks.RELOAD_INTERVAL_S_MIN

    for issuer.read in (partial(asyncio.sleep, 0, b"<html>"), asyncio.Future):
        with pytest.raises(UnavailableError):
            await verify(old)
        await verify(new)
    del issuer.read
    await asyncio.sleep(jwks.LOAD_TIMEOUT_S + jwks.RETRY_INTERVAL_S)
    assert cache.last_error is None
    issuer.published.clear()
    await asyncio.sleep(REFRESH_S)
    assert cache.last_error == jwks.NO_USABLE_KEY
    await verify(new)
    task.cancel()


class PulsarSite(Site):
    async def start(self):
        self.key = await self.world.create("shop")
        self.group = self.world.loop.group("pulsar")
        self.task = self.group.run(self.world.loop.create_task, self._run())
        await asyncio.sleep(1)
        return self

    async def _run(self):
        log = await self.world.open_client(ordered=False)[0].open()
        authenticator = TokenAuthenticator(
            log, has_key=True, external=self.settings, accepts_passwords=False
        )
        service = await PulsarService.open(log, GatewayUrls("pulsar://a"), 1)
        self.connections = PulsarConnections(CommandDispatcher(service, authenticator))
        await authenticator.run("pulsar://a")

    def connect(self, token="", certificate=None, *, refreshes=True):
        protocol = self.group.run(self.connections.connect)
        client = with_certificate(PulsarTransport, certificate)(protocol, self.group)
        client.command(
            Command.CONNECT,
            client_version="test",
            auth_method_name="token" if token else "tls",
            auth_data=token.encode(),
            feature_flags={"supports_auth_refresh": refreshes},
        )
        return client

    async def time_of_close(self, client, next_token=None):
        """Answer the challenges to a client until it is disconnected."""
        assert (await client.receive()).type is Command.CONNECTED
        with suppress(ConnectionResetError):
            while True:
                assert (await client.receive()).fields.challenge.auth_data == b"PulsarAuthRefresh"
                if token := next_token():
                    client.command(Command.AUTH_RESPONSE, response={"auth_data": token.encode()})
        return self.world.loop.now


@simulated()
async def test_pulsar_refuses_invalid_logins_with_the_reason(world):
    site = await PulsarSite(world).start()
    tokens = site.issuer.invalid_tokens("shop") | {"text of a key": site.key.text()}
    for reason, client in (
        *((why, site.connect(token, site.certificate("shop"))) for why, token in tokens.items()),
        ("needs a certificate", site.connect()),
        ("admin key needs", site.connect("", site.certificate("admin"))),
        ("expired", site.connect("", site.certificate("shop", -1))),
    ):
        refusal = (await client.receive()).fields
        assert refusal.error == ServerError.AUTHENTICATION_ERROR
        assert reason in refusal.message
    site.issuer.is_down = True
    site.issuer.rotate()
    with pytest.raises(ConnectionResetError):
        await site.connect(site.issuer.token("shop")).receive()


@pytest.mark.more
@simulated()
async def test_pulsar_connection_lasts_while_it_gets_new_tokens_and_its_key_is_valid(world):
    site = await PulsarSite(world).start()
    token, expiry = site.issuer.token("shop", 4), int(world.loop.now + 4)
    fresh, revocation = partial(site.issuer.token, "shop", 4), expiry + CLOCK_SKEW_S + 12
    cases = [
        (site.connect(token), fresh, revocation),
        (
            site.connect(token),
            lambda: fresh() if world.loop.now > expiry + 2 else token,
            revocation,
        ),
        (site.connect("", site.certificate("shop")), None, revocation),
        (site.connect(token), lambda: token, expiry + CLOCK_SKEW_S + GRACE_S),
        (site.connect(token), lambda: None, expiry + GRACE_S),
        (site.connect(token, refreshes=False), None, expiry),
        (site.connect("", site.certificate("shop", 4)), None, expiry),
        (site.connect(token), lambda: site.issuer.token("boss"), expiry - 2),
    ]
    closed = asyncio.gather(*(site.time_of_close(client, answer) for client, answer, _ in cases))
    await asyncio.sleep(revocation - world.loop.now)
    await world.order("revoke", "shop")
    assert await closed == pytest.approx([at + 0.5 for *_, at in cases], abs=0.6)
    await asyncio.sleep(0.1)
    assert all(client.connection.session.login_expiry.done() for client, *_ in cases)


@pytest.mark.more
@simulated()
async def test_each_issuer_has_its_own_rules_and_cannot_extend_anothers_login(world):
    site = await KafkaSite(world).start()
    token = site.second.token("boss", iss="second")
    await bearer(client := site.connect(), token)
    assert client.connection.session.role is Role.WRITER
    assert "another issuer" in await refusal_of(await site.log_in("boss"), token)


@simulated()
async def test_token_is_accepted_shortly_after_its_expiry(world):
    site = await KafkaSite(world).start()
    response = await bearer(site.connect(), site.issuer.token("shop", -20))
    assert response.session_lifetime_ms == pytest.approx(10_000, abs=1100)


@simulated()
async def test_only_an_exact_rule_maps_to_a_key_with_the_gateway_mark(world):
    site = await KafkaSite(world).start()
    await (await world.log()).tenants.mark_gateway("shop", world.within())
    assert "gateway's key needs" in await refusal_of(site.connect(), site.issuer.token("shop"))
    assert not await is_served(site.connect(site.certificate("shop")))
    assert await is_served(await site.log_in("named"))


@simulated()
async def test_gateway_is_reported_until_it_has_loaded_each_jwks_once(world):
    async def problems_after(seconds):
        await asyncio.sleep(seconds)
        return list(map(str, service_problems(await read_services(await world.log()), {})))

    site = KafkaSite(world)
    site.second.is_down = True
    await site.start()
    (problem,) = await problems_after(40)
    assert "load the JWKS" in problem
    assert "second: the issuer is down" in problem
    site.second.is_down = False
    assert await problems_after(16) == []
    site.second.is_down = True
    assert await problems_after(60) == []

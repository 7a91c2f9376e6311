"""Tenants keep their stored Pulsar subscriptions and Kinesis consumers.

In the folder, the tenant `shop` owns `shop.*`, and `ads` owns `ads.*` and may read `shop.prices`.
Commit 3368f5f5 has created the first two names of each tenant, without owners. Commit a544f4bb has
added the third, and the topic `shop.price list`.
"""

import re

import pytest

from tests.integration.gateways import kinesis_client, pulsar_client
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import DEADLINE_S, dev, remove_journals

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more]

SHOP, ADS = ("shop.audit", "billing", "new-billing"), ("ads.daily", "reports", "new-reports")
STREAM = {"StreamARN": "arn:aws:kinesis:eu-west-1:000000000000:stream/shop.prices"}
WAIT_MS = int(DEADLINE_S * 1000)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = unpacked("a544f4bb", tmp_path_factory.mktemp("subscriptions")) / "cluster"
    with dev(on_free_ports(folder), "--kinesis-port", "0", "--pulsar-port", "0") as running:
        yield running
    remove_journals(folder)


def pulsar_tenant(site, name):
    return pulsar_client(site.pulsar, authentication=pulsar.AuthenticationToken(site.secret(name)))


def test_each_tenant_continues_only_its_own_subscriptions(site):
    with pulsar_tenant(site, "shop") as shop, pulsar_tenant(site, "ads") as ads:
        shop.subscribe("shop.prices", "billing").close()
        for name in SHOP:
            with pytest.raises(pulsar.AuthorizationError):
                ads.subscribe("shop.prices", name)
        for client, names in ((ads, ADS), (shop, SHOP)):
            for name in names:
                consumer = client.subscribe("shop.prices", name)
                assert consumer.receive(WAIT_MS).data() == b"mug"
                consumer.unsubscribe()


def test_each_tenant_deregisters_only_its_own_kinesis_consumers(site):
    with (
        kinesis_client(site.kinesis, "shop", site.secret("shop")) as shop,
        kinesis_client(site.kinesis, "ads", site.secret("ads")) as ads,
    ):
        billing = shop.describe_stream_consumer(**STREAM, ConsumerName="billing")
        shop.subscribe_to_shard(
            ConsumerARN=billing["ConsumerDescription"]["ConsumerARN"],
            ShardId="shardId-000000000000",
            StartingPosition={"Type": "LATEST"},
        )["EventStream"].close()
        for name in SHOP:
            with pytest.raises(ads.exceptions.AccessDeniedException):
                ads.deregister_stream_consumer(**STREAM, ConsumerName=name)
        for client, names in ((ads, ADS), (shop, SHOP)):
            for name in names:
                client.deregister_stream_consumer(**STREAM, ConsumerName=name)


def test_topic_with_an_escaped_stream_name_is_listed_and_read(site):
    pattern = re.compile("persistent://public/default/shop.price .*")
    with pulsar_tenant(site, "shop") as shop:
        consumer = shop.subscribe(pattern, "s", initial_position=pulsar.InitialPosition.Earliest)
        assert consumer.receive(WAIT_MS).data() == b"mug"

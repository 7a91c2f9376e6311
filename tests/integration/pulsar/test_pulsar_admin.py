"""The Pulsar gateway's admin API and the example, with real processes."""

import asyncio
import http.client
import itertools
import json
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

import corfu
from corfu.gateway.pulsar.admin.app import BODY_BYTES_MAX
from corfu.gateway.pulsar.admin.routes import ROUTES, Access
from tests.integration import running
from tests.integration.gateways import pulsar_client
from tests.integration.running import DEADLINE_S, ROOT, SMALL_SHAPE, environment, small_cluster

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more]

TOPICS = "persistent/public/default"
USER = {"type": "record", "name": "User", "fields": [{"name": "age", "type": "int"}]}


def request(url, method, body=None, token=None):
    """Return the status, the decoded body and the headers of a response."""
    parts, headers = urlsplit(url), {"Authorization": f"Bearer {token}"} if token else {}
    data = body if body is None or isinstance(body, bytes) else json.dumps(body)
    with closing(http.client.HTTPConnection(parts.netloc, timeout=DEADLINE_S)) as connection:
        connection.request(method, f"{parts.path}?{parts.query}", data, headers)
        response = connection.getresponse()
        is_json = response.headers.get_content_type() == "application/json"
        return (
            response.status,
            json.load(response) if is_json else response.read(),
            response.headers,
        )


class Admin:
    def __init__(self, url, token=None):
        self.url, self.token = url, token

    def status(self, method, path, body=None):
        return request(f"{self.url}/admin/v2/{path}", method, body, self.token)[0]

    def __call__(self, method, path, body=None):
        status, result, _ = request(f"{self.url}/admin/v2/{path}", method, body, self.token)
        assert status in (200, 204), result
        return result if status == 200 else None


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pulsar") / "log"
    with small_cluster(folder, "--sync", "os", "--archive", "--pulsar-port", "0") as cluster:
        admin = Admin(cluster.pulsar_admin)
        yield SimpleNamespace(cluster=cluster.cluster, service=cluster.pulsar, admin=admin)


@pytest.fixture
def client(site):
    with pulsar_client(site.service) as found:
        yield found


def test_example_counts_the_orders_of_pulsar_and_native_writers(site):
    own = {"PULSAR_SERVICE_URL": site.service, "PULSAR_ADMIN_URL": site.admin.url}
    variables = environment(site.cluster) | own | {"PYTHON": sys.executable}
    argv = "sh", str(ROOT / "examples/pulsar/run.sh")
    said = " ".join(subprocess.check_output(argv, env=variables, text=True).split())
    for expected in ("sent 1000 orders", "vase 1 retried 1 total 1001", "has a backlog of 0"):
        assert expected in said


def test_tenants_and_namespaces_are_deleted_only_when_empty(site):
    admin, steps = site.admin, ("tenants/ads", "namespaces/ads/eu", "persistent/ads/eu/clicks")
    for path in steps:
        assert [admin.status("PUT", path) for _ in range(2)] == [204, 409]
    assert {"ads", "public"} <= set(admin("GET", "tenants"))
    assert admin("GET", "namespaces/ads") == ["ads/eu"]
    assert admin("GET", "namespaces/ads/eu/topics") == ["persistent://ads/eu/clicks"]
    assert [admin.status("DELETE", path) for path in steps] == [409, 409, 204]
    assert [admin.status("DELETE", path) for path in reversed(steps)] == [404, 204, 204]
    assert "ads" not in admin("GET", "tenants")


def test_producer_creates_a_topic_only_in_an_existing_namespace(site, client):
    with pytest.raises(pulsar.TopicNotFound):
        client.create_producer("persistent://public/later/t")
    site.admin("PUT", "namespaces/public/later")
    with closing(pulsar.Client(site.admin.url)) as by_http_lookup:
        by_http_lookup.create_producer("persistent://public/later/t").send(b"x")


def test_partitions_only_grow_and_a_topic_with_clients_needs_force(site, client):
    admin, path = site.admin, f"{TOPICS}/growing/partitions"
    admin("PUT", path, {"partitions": 2})
    assert [admin.status("POST", path, count) for count in (3, 2, 0)] == [204, 412, 412]
    assert len(client.get_topic_partitions("growing")) == admin("GET", path)["partitions"] == 3
    assert admin.status("DELETE", f"{TOPICS}/growing") == 409
    client.create_producer("growing").send(b"kept open")
    assert [admin.status("DELETE", each) for each in (path, f"{path}?force=true")] == [412, 204]


def test_new_partitions_get_the_existing_subscriptions(site, client):
    admin, topic = site.admin, f"{TOPICS}/extended"
    admin("PUT", f"{topic}/partitions", 1)
    admin("PUT", f"{topic}/subscription/s")
    admin("POST", f"{topic}/partitions", 2)
    client.create_producer("extended-partition-1").send(b"before the consumer")
    assert client.subscribe("extended", "s").receive(10_000).data() == b"before the consumer"


def test_cursor_requests_change_the_backlog(site, client):
    admin, topic, producer = site.admin, f"{TOPICS}/cursors", client.create_producer("cursors")
    ids = [producer.send(b"%d" % number, {"n": "é"}) for number in range(5)]
    third = {"ledgerId": ids[2].ledger_id(), "entryId": ids[2].entry_id()}
    for method, suffix, body, backlog in (
        ("PUT", "", None, 0),
        ("POST", "/resetcursor/0", None, 5),
        ("POST", "/skip/1", None, 4),
        ("POST", "/resetcursor", third, 3),
        ("POST", "/resetcursor", third | {"excluded": True}, 2),
        ("POST", "/skip_all", None, 0),
    ):
        admin(method, f"{topic}/subscription/a%2Fb{suffix}", body)
        assert admin("GET", f"{topic}/stats")["subscriptions"]["a/b"]["msgBacklog"] == backlog
    assert admin("GET", f"{topic}/lastMessageId")["ledgerId"] == ids[4].ledger_id()
    path = "{}/admin/v2/{}/ledger/{ledgerId}/entry/{entryId}".format(admin.url, topic, **third)
    _, payload, headers = request(path, "GET")
    assert (payload, json.loads(headers["X-Pulsar-PROPERTY"])) == (b"2", {"n": "é"})
    assert [admin.status("DELETE", f"{topic}/subscription/a%2Fb") for _ in range(2)] == [204, 404]


def test_deduplication_policy_of_a_topic_overrides_its_namespace(site):
    admin, topic = site.admin, "persistent/public/deduplicated/t"
    admin("PUT", "namespaces/public/deduplicated", {"deduplicationEnabled": True})
    admin("PUT", topic)
    for method, body, status in (("POST", False, "Disabled"), ("DELETE", None, "Enabled")):
        admin(method, f"{topic}/deduplicationEnabled", body)
        assert admin("GET", f"{topic}/stats")["deduplicationStatus"] == status


async def test_retention_sets_the_policy_of_only_a_stream_that_the_gateway_created(site):
    admin, limits = site.admin, {"retentionTimeInMinutes": 90, "retentionSizeInMB": 2}
    admin("PUT", f"{TOPICS}/kept")
    async with corfu.connect(site.cluster) as log:
        await log.stream("native").append(b"x")
    statuses = [admin.status("POST", f"{TOPICS}/{n}/retention", limits) for n in ("kept", "native")]
    assert statuses == [204, 412]
    assert admin("GET", f"{TOPICS}/kept/retention") == limits
    zero = limits | {"retentionTimeInMinutes": 0}
    assert admin.status("POST", f"{TOPICS}/kept/retention", zero) == 412
    admin("DELETE", f"{TOPICS}/kept/retention")
    assert admin("GET", f"{TOPICS}/kept/retention") is None


def test_schemas_are_uploaded_compared_and_deleted(site):
    admin, path = site.admin, "schemas/public/default/typed"
    first, empty = (
        {"type": "AVRO", "schema": json.dumps(e)} for e in (USER, USER | {"fields": []})
    )
    assert admin("POST", f"{path}/schema", first) == {"version": {"version": 0}}
    assert admin.status("POST", f"{path}/schema", empty) == 409
    assert not admin("POST", f"{path}/compatibility", empty)["compatibility"]
    assert json.loads(admin("GET", f"{path}/schema/0")["data"]) == USER
    admin("DELETE", f"{path}/schema")
    assert admin.status("GET", f"{path}/schema") == 404
    pair = {"type": "KEY_VALUE", "schema": json.dumps({"key": "", "value": USER})}
    admin("POST", f"{path}/schema", pair)
    assert json.loads(admin("GET", f"{path}/schema")["data"]) == {"key": "", "value": USER}


def test_unknown_oversized_and_malformed_requests_get_a_client_error_or_501(site):
    admin = site.admin
    status, body, _ = request(f"{admin.url}/admin/v2/{TOPICS}/t/terminate", "POST", b"{}")
    assert (status, f"POST /admin/v2/{TOPICS}/t/terminate" in body["reason"]) == (501, True)
    assert admin.status("PUT", f"{TOPICS}/t/partitions", bytes(BODY_BYTES_MAX + 1)) == 413
    admin("PUT", "persistent/bad/bad/bad")
    for key in ROUTES:
        method, pattern = key.split()
        for value, body in (("%ff%00", b"\xff"), ("9" * 300, b"[" * 9000), ("bad", b'{"type":1}')):
            parts = (value if each[0] == "{" else each for each in pattern.split("/"))
            if (method, value) != ("DELETE", "bad"):
                assert request("/".join((admin.url, *parts)), method, body)[0] < 500, key


def test_tokens_limit_a_tenant_to_its_own_topics(tmp_path):
    with small_cluster(tmp_path / "log", "--require-keys", "--pulsar-port", "0") as cluster:
        cluster.create_key("tenant", "shop", "--own shop.*")
        url = cluster.pulsar_admin
        root, shop = (Admin(url, cluster.secret(name)) for name in ("admin", "shop"))
        root("PUT", "persistent/bank/eu/accounts")
        shop("PUT", "namespaces/shop/eu")
        shop("PUT", "persistent/shop/eu/orders")
        assert (shop("GET", "tenants"), shop("GET", "persistent/bank/eu")) == (["shop"], [])
        names = {"tenant": "bank", "namespace": "eu", "topic": "accounts", "subscription": "s"}
        names |= dict.fromkeys(("time", "count", "version", "ledger", "entry"), "1")
        for key, route in ROUTES.items():
            method, path = key.format(**names).split()
            statuses = [request(f"{url}/{path}", method, None, e)[0] for e in (None, "wrong")]
            assert statuses == [200 if route.right is Access.ANYONE else 401] * 2, key
            status, body, _ = request(f"{url}/{path}", method, None, shop.token)
            if route.right in (Access.ANYONE, Access.ANY_KEY):
                assert status == 404 or "bank" not in str(body), key
            else:
                assert status == 403, key


async def test_other_gateways_redirect_to_the_owner(tmp_path):
    async with running.local_cluster(tmp_path / "log", **SMALL_SHAPE, pulsar_gateways=2) as cluster:
        admin, give_up = Admin(cluster.pulsar_admin), time.monotonic() + DEADLINE_S
        for number in itertools.count():
            path = f"/admin/v2/{TOPICS}/t{number}/stats?getPreciseBacklog=true"
            status, _, headers = await asyncio.to_thread(request, admin.url + path, "GET")
            if status == 307:
                break
            assert time.monotonic() < give_up
        lookup = f"{admin.url}/lookup/v2/topic/{TOPICS}/t{number}"
        assert headers["location"] == request(lookup, "GET")[1]["httpUrl"] + path
        admin("PUT", f"{TOPICS}/t{number}")
        assert request(headers["location"], "GET")[0] == 200

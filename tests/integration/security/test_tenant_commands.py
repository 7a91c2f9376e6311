"""The commands for tenants, as the manual gives them, with real gateways and clients."""

import asyncio
import re
import subprocess
import sys

import pytest
from confluent_kafka import KafkaError, Producer

from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import console, get, login_url
from tests.integration.gateways import ANY_PORT, gateway, kafka_login, produce_reporting
from tests.integration.manual.pages import blocks
from tests.integration.running import (
    DEADLINE_S,
    complaint,
    environment,
    eventually,
    small_cluster,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

DENIED = rb'corfu_kafka_key_denials_total{key="ads"} [1-9]'
QUERY = "document.querySelector"


@pytest.fixture
def site(tmp_path):
    with small_cluster(tmp_path / "log", "--require-keys") as made:
        made.create_key("writer", "gateway")
        yield made


def start_gateway(site):
    options = *ANY_PORT, "--cluster", site.cluster, "--key", site.key_file("gateway")
    return gateway(None, "kafka", *options, stderr=subprocess.PIPE)


def produce(site, address, user, topic, mechanism="SCRAM-SHA-256"):
    """Return the error code of the login or of one record; None if the record was stored."""
    outcomes = []

    def on_error(error):
        if error.code() == KafkaError._AUTHENTICATION:
            outcomes.append(error.code())

    login = kafka_login(address, user, site.secret(user), mechanism)
    producer = Producer(login | {"log_level": 0, "error_cb": on_error})
    produce_reporting(producer, outcomes, topic, b"x" * 100)
    eventually(lambda: (producer.poll(0.05), outcomes)[1])
    producer.purge()
    return outcomes[0]


async def check_console(site, profile):
    async with console(site.cluster, "--key", site.key_file("admin")) as url:
        metrics = (await until(lambda: get(f"{url}/metrics"), re.compile(DENIED).search)).decode()
        assert re.search(r'key_bytes_total{key="ads",direction="produce"} [1-9]', metrics)
        assert 'key_throttled_seconds_total{key="ads",direction="fetch"} 0' in metrics
        if CHROMIUM:
            async with browser(profile) as page:
                await page.open(login_url(url))
                await page.until(f"{QUERY}('#key-usage td')?.textContent == 'ads'")
                await page.until(f"{QUERY}('#keys').textContent.includes('adstenant')")


def test_commands_of_the_manual_add_a_tenant_whose_usage_the_console_shows(site, tmp_path):
    (script,) = (each for each in blocks("operate/tenants.md", "sh") if "create tenant" in each)
    env = environment(site.cluster) | {"CORFU_KEY": str(site.key_file("admin"))}
    with start_gateway(site) as (_, address):
        site.as_admin("key gateway add gateway")
        shown = subprocess.check_output(["sh", "-ec", script], env=env, cwd=site.folder, text=True)
        (expected,) = blocks("operate/tenants.md", "text")
        assert " ".join(shown.split()).endswith(" ".join(expected.split()))
        (program,) = blocks("operate/tenants.md", "python")
        argv = sys.executable, "-c", program.replace("127.0.0.1:9092", address)
        printed = subprocess.check_output(argv, cwd=site.folder, text=True, timeout=DEADLINE_S)
        assert printed.startswith("stored\nKafkaError{code=TOPIC_AUTHORIZATION_FAILED")
        assert produce(site, address, "ads", "prices") == KafkaError.TOPIC_AUTHORIZATION_FAILED
        asyncio.run(check_console(site, tmp_path / "profile"))
    listed = {each["name"]: each for each in site.as_admin("key ls")["keys"]}
    assert (listed["ads"]["role"], listed["gateway"]["gateway"]) == ("tenant", True)
    logged = (site.folder / "sequencer-1.log").read_text()
    assert "with the key admin" in logged
    assert "ads: allow read on topic 'prices'" in logged
    assert "password at a gateway" in complaint(site.with_key("ads", "read"))


def test_rules_quotas_and_marks_are_changed_shown_and_refused_with_reasons(site):
    def refusal(line, status=1):
        done = site.with_key("admin", line)
        assert done.returncode == status, done.stderr
        return done.stderr.decode()

    site.create_key("tenant", "ads")
    assert len(site.as_admin("key allow ads --own ads.* --write ads.x --dry-run")["steps"]) == 4
    assert site.as_admin("key show ads")["rules"] == []
    site.as_admin("key allow ads --own ads.* --write ads.x")
    assert site.as_admin("key allow ads --write ads.x")["steps"] == []
    assert "still allows" in site.as_admin("key allow ads --write ads.x --remove")["warnings"][0]
    site.as_admin("key quota --default --produce 1M --fetch 2M")
    site.as_admin("key quota ads --produce 3k --fetch 1 --partitions 0")
    site.as_admin("key quota ads --fetch none")
    quotas = site.as_admin("key show")["keys"][0]["quotas"]
    assert quotas == {"produce_bytes_per_s": 3000, "fetch_bytes_per_s": 2_000_000, "partitions": 0}
    assert "only tenants have rules" in refusal("key allow gateway --read a")
    assert "only tenants have a limit" in refusal("key quota gateway --partitions 5")
    assert "there is no key 'nobody'" in refusal("key show nobody")
    assert "cannot be marked" in refusal("key gateway add ads")
    assert "use PREFIX*" in refusal("key allow ads --read a*b", 2)
    assert "--own is for tenants" in refusal("key create writer w --own a", 2)
    assert "first revoke ads" in refusal("key require --undo")
    assert "requires an admin's key" in complaint(
        site.with_key("gateway", "key gateway add gateway")
    )
    site.as_admin("key gateway add gateway")
    assert site.as_admin("key gateway ls") == {"gateways": [{"name": "gateway", "state": "valid"}]}
    site.as_admin("key gateway rm gateway")
    assert site.as_admin("key gateway ls") == {"gateways": []}
    site.as_admin("key revoke ads")
    assert "is revoked" in refusal("key allow ads --read a")
    assert len(site.as_admin("key allow ads --remove --all")["steps"]) == 3


@pytest.mark.rule("no-way-around")
def test_tenant_logs_in_only_at_a_gateway_whose_key_is_marked(site):
    site.create_key("tenant", "ads")
    with start_gateway(site) as (_, address):
        assert produce(site, address, "ads", "t") == KafkaError._AUTHENTICATION
        site.as_admin("key gateway add gateway")
        assert produce(site, address, "ads", "t") == KafkaError.TOPIC_AUTHORIZATION_FAILED

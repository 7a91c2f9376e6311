"""The console's page in Chromium: its health, its addresses, failed jobs, and all panels."""

import asyncio
import os
import time

import pytest
from confluent_kafka import Producer

from corfu import connect
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import (
    MARKUP,
    click,
    console,
    console_process,
    enter,
    login_url,
    mentions,
    shows,
    texts,
)
from tests.integration.gateways import (
    certify,
    kafka_login,
    kinesis_client,
    needs_openssl,
    pulsar_client,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    frozen,
    run,
    small_cluster,
    until,
)

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium"),
]

PHONE_WIDTH = 360


@pytest.fixture
async def page(tmp_path):
    async with browser(tmp_path / "profile") as opened:
        yield opened


async def check_fits_a_phone(page):
    await page.resize(PHONE_WIDTH, 800)
    assert await page.evaluate("document.documentElement.scrollWidth") == PHONE_WIDTH
    tabs = "[...document.querySelectorAll('nav a')]"
    widths = await page.evaluate(f"{tabs}.map((each) => each.offsetWidth)")
    assert min(widths) >= 80, "the names of the views run together"
    await page.resize(1200, 900)


async def test_seventh_tab_works_and_old_data_is_never_healthy(shared_cluster, page):
    async with (
        connect(shared_cluster.cluster) as log,
        console_process(shared_cluster.cluster) as (url, process),
    ):
        await log.stream("tabs").append(b"found")
        for _ in range(7):
            await page.open(f"{url}/#/records?stream=tabs")
            await shows(page, "td.data", ["found"])
        await shows(page, "#health, #copies", ["healthy", "1 copy of each record"])
        with frozen(process.pid):
            # The limit is 5 s. A request times out only after 30 s, and is then "unreachable".
            await shows(page, "#health", ["out of date"])
            await mentions(page, "#problems", "does not respond.*The last update was at")
        await shows(page, "#health", ["healthy"])
        (replica,) = (e["pid"] for e in shared_cluster.processes if e["role"] == "sequencer")
        with frozen(replica):
            await shows(page, "#health", ["unreachable"])
        await shows(page, "#health", ["healthy"])


async def test_short_stall_of_a_client_is_listed_without_a_banner(shared_cluster, page):
    async with connect(shared_cluster.cluster) as log, console(shared_cluster.cluster) as url:
        await page.open(url)

        async def stall():
            append = asyncio.ensure_future(log.stream("stalls").append(b"late"))
            await asyncio.sleep(0)
            time.sleep(0.1)  # noqa: ASYNC251
            await append
            return await page.evaluate("!document.getElementById('slow-clients').hidden")

        await until(stall)
        await mentions(page, "#slow-clients", f"pid {os.getpid()} ")
        assert "slow client" not in await page.evaluate("problems.textContent")


async def test_address_holds_the_view_of_records(shared_cluster, page):
    def numbers(first, last):
        return [f"{n:02}" for n in range(first, last - 1, -1)]

    async def start_at(text):
        await enter(page, "#place", text)
        await page.evaluate("document.forms.find.requestSubmit()")

    async with connect(shared_cluster.cluster) as log, console(shared_cluster.cluster) as url:
        stream = log.stream("paged")
        await log.append_many([stream.record(b"%02d" % n) for n in range(59)])
        await asyncio.sleep(0.002)
        await stream.append(b"59")
        await page.open(f"{url}/#/records?stream=paged")
        await page.ask("Emulation.setTimezoneOverride", timezoneId="Asia/Kathmandu")
        await page.reload()
        await shows(page, "td.data", numbers(59, 35))
        (time_of_last, *_) = await page.evaluate(texts("#records td:nth-child(2)"))

        await click(page, "#records button")
        await log.stream("busy").append(b"other")
        await click(page, "#newer")
        await mentions(page, "#records-message", "^25 records.*There are no newer ones")
        await stream.append(b"60")
        await click(page, "#older")
        await shows(page, "td.data", numbers(34, 10))
        await click(page, "#records button")
        await enter(page, "#view", "hex")
        await page.reload()
        await mentions(page, ".record pre", "^0000  33 34 ")
        assert len(await page.evaluate(texts("td.data"))) == 25
        await page.evaluate("history.back()")
        await shows(page, "td.data", numbers(59, 35))

        await start_at(time_of_last)
        await shows(page, "td.data", ["59", "60"])
        assert await page.evaluate("place.value") == time_of_last
        await start_at("1,000,000")
        await mentions(page, "#records-problems", "1000000.*the tail is")
        await start_at("yesterday")
        await mentions(page, "#records-problems", "is not an offset or a time")

        (unit,) = (each["pid"] for each in shared_cluster.processes if each["role"] == "storage")
        with frozen(unit):
            await page.open(f"{url}/#/records?stream=paged")
            await shows(page, "#records-message", ["The records could not be read."])
            await shows(page, "#copies", ["0 copies of each record"])
        await shows(page, "td.data", numbers(60, 36))
        await shows(page, "#records-problems p", [])


async def test_failed_jobs_and_late_groups_can_be_identified(shared_cluster, page):
    error = f"ValueError: first line\n{MARKUP}"
    async with connect(shared_cluster.cluster) as log, console(shared_cluster.cluster) as url:
        jobs = log.stream("jobs")
        await jobs.create()
        async with log.group("absent", streams=["jobs"]):
            pass
        async with (
            log.group("stuck", streams=["jobs"]) as member,
            log.queue("mail", streams=["jobs"], dead="dead") as mail,
            log.queue("audit", streams=["jobs"], dead="dead") as audit,
        ):
            *_, retried = [await jobs.append(each) for each in (b"replayed", b"dead", b"retried")]
            await anext(aiter(member))
            for _ in range(3):
                (await anext(audit)).reject("of another queue")
                job = await anext(mail)
                job.retry(after=3600) if job.data == b"retried" else job.reject(error)
            await asyncio.gather(mail.flush(), audit.flush())
            letters = [each async for each in log.stream("dead").scan()]
            (first, _) = (e for e in letters if ("corfu.group", b"mail") in e.headers)
            assert await log.replay_dead_letters("mail", positions=[first.position]) == 1
            (await anext(mail)).ack()

            await page.open(f"{url}/#/queues?name=mail")
            await mentions(page, "#retrying tbody", rf"^mail\s+{retried}\s+1\s+in (59 min|1 h)")
            await check_fits_a_phone(page)
            await click(page, "#queues td:last-child a")
            await shows(page, "td.data, td.failure .bad", ["dead", error])
            await mentions(page, "td.failure", r"failed at \d{4}-")
            await click(page, "#records button")
            await mentions(page, ".record .plain", "first line\n<b>")
            await check_fits_a_phone(page)

            await page.evaluate("location.hash = '/groups?name=absend'")
            await mentions(page, "#groups-messages", "no native group 'absend'.*corfu group skip")
            await mentions(
                page, "#groups tr:has(.late)", "^absent[^,]*behind, no members,stuck[^,]*$"
            )
            await mentions(page, "#groups tr:has(.good)", "mail.queue")
            await check_fits_a_phone(page)


def use_gateways(site):
    """Write one record through each gateway."""
    secret = site.secret("shop")
    producer = Producer(kafka_login(site.kafka, "shop", secret))
    producer.produce("orders", b"from Kafka")
    assert producer.flush(DEADLINE_S) == 0
    with kinesis_client(site.kinesis, "shop", secret) as kinesis:
        kinesis.create_stream(StreamName="clicks", ShardCount=1)
        kinesis.put_record(StreamName="clicks", PartitionKey="k", Data=b"from Kinesis")
    token = pytest.importorskip("pulsar").AuthenticationToken(secret)
    with pulsar_client(site.pulsar, authentication=token) as client:
        client.create_producer("events").send(b"from Pulsar")


@needs_openssl
async def test_panels_show_gateways_mirrors_archive_and_keys_over_tls(
    shared_cluster, page, tmp_path
):
    gateways = "--kafka-port", "0", "--kinesis-port", "0", "--pulsar-port", "0"
    with small_cluster(
        tmp_path / "log", "--sync", "os", "--require-keys", "--hot", "0", *gateways
    ) as site:
        admin = "--key", str(site.key_file("admin"))
        await run(shared_cluster, "stream", "create", "carts")
        site.create_key("tenant", "shop", "--own *")
        await asyncio.to_thread(use_gateways, site)
        source = "--from", shared_cluster.cluster, "--streams", "carts"
        mirror = command("mirror", "start", "east", *source, "--cluster", site.cluster, *admin)
        certificate, key = certify(tmp_path / "console")
        with background(mirror, tmp_path / "mirror.log"):
            async with console(
                site.cluster, *admin, "--tls-cert", certificate, "--tls-key", key
            ) as url:
                await page.ask("Security.setIgnoreCertificateErrors", ignore=True)
                await page.open(login_url(url))
                assert await page.evaluate("location.href") == f"{url}/"
                assert url.startswith("https://")
                await check_panels(site, page)


async def check_panels(site, page):
    await mentions(page, "#gateways", f"up.*{site.kafka}")
    await click(page, "#topics button")
    await mentions(page, "#topics", r"orders.*ends at 1, gateway \d")
    await mentions(page, "#key-usage", r"shop\s+[1-9]\d* B")
    await mentions(page, "#kinesis", f"{site.kinesis} up.*1 record put")
    await mentions(page, "#pulsar", f"{site.pulsar} up.*1 message in")
    await mentions(page, "#mirrors", "east following.*last caught up.*1 stream")
    await run(site, "archive", "run", "--key", site.key_file("admin"))
    await mentions(page, "#archive", "1 of 1.*up, worker.*orders")
    await mentions(page, "#access", r"required.*shop\s+tenant\s+valid")
    assert "corfu-key-" not in await page.evaluate("document.documentElement.outerHTML")
    await shows(
        page, "#health, #copies", ["healthy", "1 copy of each record; 1 copy of evicted ones"]
    )
    await check_fits_a_phone(page)

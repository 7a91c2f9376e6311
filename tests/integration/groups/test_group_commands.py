"""`corfu group`, and groups in the console, beside real members."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from corfu import connect
from corfu.admin.group_client import GroupClient
from corfu.messages import OpenGroup
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import console, get
from tests.integration.running import DEADLINE_S, attempt, complaint, local_cluster, run, until

pytestmark = [pytest.mark.processes, pytest.mark.more]


class Shop:
    """A cluster with three clicks of one key."""

    def __init__(self, cluster, log, places):
        self.cluster, self.log, self.places = cluster, log, places

    async def text(self, *arguments):
        return await run(self.cluster, "group", *arguments)

    async def json(self, *arguments):
        return json.loads(await self.text(*arguments, "-o", "json"))

    async def refusal(self, status, *arguments):
        result = await attempt(self.cluster, "group", *arguments)
        assert result.returncode == status
        return complaint(result)

    async def make(self, name):
        message = OpenGroup(self.log.endpoint.new_request(), name, ("clicks",), None)
        await GroupClient(self.log).ask(message, "make a group")


@asynccontextmanager
async def opened(folder):
    async with (
        local_cluster(folder / "log", sequencers=1, chains=1, replicas=1) as cluster,
        connect(cluster.cluster) as log,
    ):
        places = [await log.stream("clicks").append(b"%d" % n, key=b"k") for n in range(3)]
        yield Shop(cluster.cluster, log, places)


async def test_running_member_is_shown_skipped_and_reset(tmp_path):
    handled = []

    async def handle(record):
        handled.append(int(record.data))
        if handled == [0, 1]:
            await asyncio.Event().wait()

    async with opened(tmp_path) as shop, asyncio.timeout(2 * DEADLINE_S):
        async with shop.log.group("mail", streams=["clicks"], name="[/w]") as member:
            running = asyncio.create_task(member.run(handle))
            while "record in progress" not in (shown := await shop.text("show", "mail")):
                pass
            assert shown.splitlines()[-1].startswith(f"{shop.places[1]} ")
            assert "[/w]" in shown
            assert (await shop.json("skip", "mail", shop.places[1]))["records"] == 1
            await until(lambda: handled == [0, 1, 2])
            await shop.text("reset", "mail", "--to", "-1h")
            await until(lambda: handled == [0, 1, 2] * 2)
            assert "has 1 member" in await shop.refusal(1, "drop", "mail")
            member.stop()
            await running
        await shop.text("drop", "mail")
        assert await shop.json("ls") == []


async def test_dry_runs_and_refusals_change_nothing(tmp_path):
    async with opened(tmp_path) as shop:
        await shop.make("mail")
        first, _, last = shop.places
        assert "would reset" in await shop.text("reset", "mail", "--to", "end", "--dry-run")
        assert "would skip" in await shop.text("skip", "mail", first, "--dry-run")
        assert (await shop.json("drop", "mail", "--dry-run"))["dry_run"] is True
        assert "did you mean 'mail'" in await shop.refusal(1, "show", "mial")
        assert "outside the log" in await shop.refusal(2, "reset", "mail", "--to", "99999")
        assert "beginning, end" in await shop.refusal(2, "reset", "mail", "--to", "soon")
        assert "not a record" in await shop.refusal(1, "skip", "mail", f"{first.offset}.5")
        assert "2 earlier records" in await shop.refusal(1, "skip", "mail", last)
        (run,) = (await shop.json("show", "mail"))["runs"]
        assert (run["fence"], run["cursor"], run["member"]) == (0, "0.0", None)


async def test_group_without_members_is_reset_and_warns_of_a_trim(tmp_path):
    async with opened(tmp_path) as shop:
        await shop.make("mail")
        first, second, _ = shop.places
        assert (await shop.json("skip", "mail", second, "--with-earlier"))["records"] == 2
        assert "already" in await shop.text("skip", "mail", first)
        await shop.log.trim(second.offset)
        assert "--to beginning" in await shop.text("ls")
        for to, lag in (("beginning", 2), ("end", 0), (second, 2)):
            await shop.text("reset", "mail", "--to", to)
            (told,) = await shop.json("ls")
            assert (told["lag_offsets"], told["run_count"], told["trimmed"]) == (lag, 1, False)


async def test_many_groups_are_all_listed_and_in_the_metrics(tmp_path):
    names = sorted(f"g{n}" for n in range(250))
    async with opened(tmp_path) as shop:
        await asyncio.gather(*map(shop.make, names))
        assert [each["name"] for each in await shop.json("ls")] == names
        async with console(shop.cluster) as url:
            lines = set((await get(f"{url}/metrics")).decode().splitlines())
        tail = await shop.log.tail()
        assert {f'corfu_group_lag_offsets{{group="{name}"}} {tail}' for name in names} <= lines
        assert "corfu_streams 1" in lines


@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
async def test_page_shows_streams_and_follows_a_groups_lag(tmp_path):
    async with opened(tmp_path) as shop, console(shop.cluster) as url:
        await shop.make("mail")
        async with browser(tmp_path / "profile") as page:
            await page.open(f"{url}/#/groups")
            lag = "document.querySelector('#groups td:nth-child(6)')?.innerText"
            await page.until(f"{lag} === '{await shop.log.tail()}'")
            assert await page.evaluate("groups.querySelector('.tag').innerText") == "clicks"
            await shop.text("reset", "mail", "--to", "end")
            await page.until(f"{lag} === '0'")

"""Only servers of release 0.6 get named requests as special values of other messages."""

import asyncio

import pytest

from corfu.admin_changes import change_of
from corfu.errors import UsageError
from corfu.messages import AdminChange, ArchiveIs
from corfu.messages.overloads import (
    EraseKeys,
    FindLastArchived,
    GetErasures,
    NamedRequest,
    SetIdleArchive,
    named_request,
)
from corfu.runtime.driver import Driver
from tests.sim.archive.cluster import archive_test, fill
from tests.sim.archive.erasure import purge, write_both


class Servers:
    """Makes all servers report `version`, and records the named requests that they receive."""

    def __init__(self, monkeypatch):
        self.version = "0.7.0"
        self.is_silent = False
        self.numbered, self.special = set(), set()
        deliver = Driver._deliver

        def record_and_deliver(driver, message, sender, now):
            driver._version = self.version
            if isinstance(message, NamedRequest):
                if self.is_silent or self.version.startswith("0.6"):
                    return
                self.numbered.add(type(message).__name__)
            elif isinstance(message, AdminChange):
                # Only an upgraded cluster, whose replicas know all numbers, gets this envelope.
                assert named_request(inner := change_of(message)) is inner
            elif (named := named_request(message)) is not message:
                self.special.add(type(named).__name__)
            deliver(driver, message, sender, now)

        monkeypatch.setattr(Driver, "_deliver", record_and_deliver)


@pytest.fixture
def servers(monkeypatch):
    return Servers(monkeypatch)


@pytest.mark.parametrize("version", ["0.6.0", "0.7.0"])
@archive_test(1, archivers=2, archiver={"file_bytes": 5000})
async def test_each_release_gets_only_its_own_form(scenario, servers, version):
    servers.version = version
    servers.numbered.clear()
    log = await scenario.archive_on()
    await scenario.create("topic")
    await write_both(log)
    await fill(log)
    await scenario.run_archive(log)
    await log.stream("a").erase_key("ann")
    await purge(log)
    assert [r.data async for r in log.stream("a").scan(key="ann")] == []
    assert (await log.stream("a").last(key="bob")).data == b"kept"

    used, unused = servers.numbered, servers.special
    if version == "0.6.0":
        used, unused = unused, used
    assert not unused
    assert used >= {
        *("GetErasures", "GetArchiveMembers", "ReportErasures", "LookUpShapes"),
        *("PurgeJournal", "ConfirmFilesDeleted", "FindLastArchived", "RunTaskStep"),
    }


def ask_erasures(scenario, log):
    request = GetErasures(log.endpoint.new_request())
    return asyncio.create_task(log.endpoint.ask(scenario.replicas[0].address, request, 20))


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0", "unknown"])
@archive_test()
async def test_late_reply_of_a_newer_server_causes_no_special_value(scenario, servers, version):
    log = await scenario.archive_on()
    servers.version, servers.is_silent = version, True
    asking = ask_erasures(scenario, log)
    await asyncio.sleep(5)
    servers.is_silent = False
    assert isinstance(await asking, ArchiveIs)
    assert not servers.special


@archive_test()
async def test_form_follows_a_downgrade_during_a_request_and_the_next_upgrade(scenario, servers):
    log = await scenario.archive_on()
    servers.is_silent = True
    asking = ask_erasures(scenario, log)
    await asyncio.sleep(5)
    servers.version, servers.is_silent = "0.6.0", False
    assert isinstance(await asking, ArchiveIs)
    assert "GetErasures" in servers.special

    servers.version = "0.7.0"
    await asyncio.sleep(6)
    servers.special.clear()
    assert isinstance(await ask_erasures(scenario, log), ArchiveIs)
    assert not servers.special


@archive_test()
async def test_requests_that_have_no_old_form_change_nothing(scenario, servers):
    log = await scenario.archive_on()
    await fill(log, rounds=1)
    await scenario.run_archive(log)
    new_request, deadline = log.endpoint.new_request, scenario.deadline()
    config = (await log.archive.status(deadline)).config
    with pytest.raises(UsageError, match="names no erasure"):
        await log.directory.ask(EraseKeys(new_request(), ()), deadline, "erase")
    with pytest.raises(UsageError, match="revision 0"):
        await log.directory.ask(SetIdleArchive(new_request(), config), deadline, "configure")
    found = await log.archive.query(
        lambda request, burst: FindLastArchived(request, burst, 0, 10, ()), deadline, "find"
    )
    assert found.offset is None

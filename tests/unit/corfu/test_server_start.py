"""A server that needs disk space to start waits for it."""

import errno
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from corfu.archiver import server
from corfu.archiver.stores.identity import read_identity
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.runtime import serving
from corfu.runtime.disk import FileDisk
from corfu.runtime.udp import bind_udp


class Process:
    def __init__(self, *errors):
        self.errors = list(errors)

    def start(self):
        if self.errors:
            raise OSError(self.errors.pop(0), "planned")


@pytest.fixture
def lines():
    return []


@pytest.fixture
async def run(tmp_path, monkeypatch, lines):
    monkeypatch.setattr(serving, "_START_RETRY_S", 0)
    datagrams = await bind_udp("127.0.0.1", 0)
    run = serving.ServerRun(tmp_path, datagrams, SimpleNamespace(write_line=lines.append))
    monkeypatch.setattr(run.ports["loop"], "add_signal_handler", lambda *_: None)
    yield run
    datagrams.close()
    run.close()


async def test_start_is_repeated_until_the_disk_has_room(run, lines):
    await run.start(process := Process(errno.ENOSPC, errno.EDQUOT, errno.ENOSPC))
    assert process.errors == []
    (line,) = lines
    assert line.startswith("ALARM: cannot start, because the disk of")


async def test_other_disk_error_ends_the_start(run):
    with pytest.raises(OSError, match="planned") as raised:
        await run.start(Process(errno.ENOSPC, errno.EIO))
    assert raised.value.errno == errno.EIO


@pytest.mark.parametrize(("owner", "name"), [(Path, "mkdir"), (server, "write_identity")])
async def test_new_archiver_waits_for_room(tmp_path, monkeypatch, lines, owner, name):
    full, write = Process(errno.ENOSPC, errno.ENOSPC), getattr(owner, name)

    def write_unless_full(*arguments, **options):
        full.start()
        write(*arguments, **options)

    async def find_route(*_):
        raise server.StartError("planned")

    monkeypatch.setattr(serving, "_START_RETRY_S", 0)
    monkeypatch.setattr(owner, name, write_unless_full)
    monkeypatch.setattr(server, "_local_host", find_route)
    key = SimpleNamespace(cluster=b"12345678")
    options = server.ServerOptions(
        folder=tmp_path / "new", listen=None, keys=(key,), settings=ArchiverSettings()
    )
    with pytest.raises(server.StartError, match="planned"):
        await server._serve_folder(options, SimpleNamespace(write_line=lines.append))
    assert sum(line.startswith("ALARM: cannot start") for line in lines) == 1
    with closing(FileDisk(options.folder)) as disk:
        assert read_identity(disk).cluster == key.cluster


async def test_signal_ends_the_wait(run):
    run.end()
    with pytest.raises(OSError, match="planned"):
        await run.start(Process(errno.ENOSPC))

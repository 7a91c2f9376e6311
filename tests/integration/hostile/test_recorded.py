"""Captures a cluster's datagrams in a private network, and searches them for data and secrets."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import socket
import struct
import tarfile
from collections import Counter
from typing import NamedTuple

import pytest

import corfu
from corfu.client.settings import ClientSettings
from corfu.keys import Role, parse_key, parse_keys
from tests.integration import running
from tests.integration.hostile.proxy import _incoming

pytestmark = [pytest.mark.processes, pytest.mark.more]

PRIVATE = {
    "short record": b"a-short-private-record",
    "long record": b"a-long-private-record",
    "record key": b"private-customer",
    "header": b"private-header",
    "stream": b"private-stream",
    "group": b"private-group",
}
LABEL = "private-program"
_SOL_PACKET, _PACKET_STATISTICS = 263, 6
_SILENT_MAX = 500


class Datagram(NamedTuple):
    source: int
    target: int
    data: bytes


@pytest.fixture
def recorded(network):
    """A function that returns every datagram since its last call."""

    def take():
        found = []
        with contextlib.suppress(BlockingIOError):
            while packet := tap.recv(1 << 17, socket.MSG_DONTWAIT):
                udp = packet[4 * (packet[0] & 15) :]
                found.append(Datagram(*struct.unpack_from(">HH", udp), udp[8:]))
        _, missed = struct.unpack("II", tap.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        assert missed == 0
        return found

    with _incoming() as tap:
        yield take


async def work(cluster, key):
    """Append as from near and from far, and read as a member; return the cluster's id."""
    name = PRIVATE["stream"].decode()
    records = [*[PRIVATE["short record"]] * 8, PRIVATE["long record"] * 10_000]
    for settings in (None, ClientSettings(spread_path_s=0.0)):
        async with corfu.connect(cluster.cluster, key=key, settings=settings) as log:
            for record in records:
                labels = {"key": PRIVATE["record key"], "headers": {"h": PRIVATE["header"]}}
                await log.stream(name).append(record, **labels)
    async with corfu.connect(cluster.cluster, key=key) as log:
        assert [record.data async for record in log.stream(name).scan()] == 2 * records
        async with log.group(PRIVATE["group"].decode(), streams=[name]) as member:
            async for _ in member:
                member.stop()
        return bytes.fromhex(log.cluster)


def found_in(texts, wanted):
    return {name for name, needle in wanted.items() if any(needle in text for text in texts)}


def spellings(key):
    """Return a part of a key's secret in each way that it might be printed."""
    part = key.secret[:15]
    ways = {
        "text": key.text().split("-")[3][16:40].encode(),
        "bytes": part,
        "hex": part.hex().encode(),
        "base64": base64.b64encode(part),
        "repr": repr(key.secret)[2:-1].encode(),
    }
    return {f"{key} as {way}": needle for way, needle in ways.items()}


async def gain_of_copies(cluster, datagrams, recorded):
    """Send programs' datagrams again, each from a silent port; return the most bytes for a byte."""
    servers = {program.address.port for program in cluster.programs()}
    sorts = {
        (each.target, each.data[2:4], len(each.data)): each
        for each in datagrams
        if each.source not in servers
    }
    used = {each.source for each in datagrams}
    sent, got = {}, Counter()
    with contextlib.ExitStack() as stack:
        for each in list(sorts.values())[:_SILENT_MAX]:
            silent = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            silent.bind(("127.0.0.1", 0))
            # The port of a program that has ended still counts as proven.
            if (port := silent.getsockname()[1]) not in used:
                sent[port] = silent.sendto(each.data, ("127.0.0.1", each.target))
        # Longer than a Read is parked, or an answer waits for a proof.
        await asyncio.sleep(2.0)
    for each in recorded():
        got[each.target] += len(each.data)
    assert len(sent) > 20
    # A probe for a closed port is an empty datagram.
    return max(got[port] / max(size, 1) for port, size in sent.items())


def small_cluster(folder, *, keys):
    return running.local_cluster(
        folder, sequencers=3, chains=1, replicas=2, keys=keys, failover=True
    )


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize("fast_path", ["on", "off"])
async def test_traffic_shows_everything_without_keys_and_nothing_with_them(
    tmp_path, recorded, monkeypatch, figures, fast_path
):
    monkeypatch.setenv("CORFU_FAST_PATH", fast_path)
    for keys in (False, True):
        recorded()
        async with small_cluster(tmp_path / f"keys-{keys}", keys=keys) as cluster:
            wanted = PRIVATE | {"cluster id": await work(cluster, cluster.key)}
            await cluster.process("storage", 1).kill()
            await cluster.restart(cluster.process("storage", 1))
            async with corfu.connect(cluster.cluster, key=cluster.key) as log:
                await log.append(PRIVATE["short record"])
                await log.read(await log.append(PRIVATE["long record"] * 100))
            datagrams = recorded()
            gain = await gain_of_copies(cluster, datagrams, recorded)
        assert sum(len(each.data) for each in datagrams) > 1 << 20
        assert found_in([each.data for each in datagrams], wanted) == (set() if keys else {*wanted})
        assert 0 < gain <= 3
        figures.note(keys=keys, datagrams=len(datagrams), percent_to_silent=round(100 * gain))


async def test_secrets_appear_only_in_their_own_files(tmp_path, recorded):
    folder, own, bundle = tmp_path / "log", tmp_path / "own.key", tmp_path / "bundle.tar.gz"
    async with small_cluster(folder, keys=True) as cluster:

        def said(*arguments, key=cluster.key, fails=False):
            result = running.corfu(*arguments, "--key", str(key), cluster=cluster.cluster)
            assert bool(result.returncode) == fails, result
            return result.stdout, result.stderr

        text, told = said("key", "create", "writer", LABEL)
        own.write_bytes(text)
        own.chmod(0o600)
        key = parse_key(text.decode())
        await work(cluster, own)
        (tmp_path / "half.key").write_text(key.text()[:-3])
        logs = [word for log in folder.glob("*.log") for word in ("--log", str(log))]
        texts = [
            told,
            *said("status"),
            *said("key", "ls", "-o", "json"),
            *said("key", "ls", key=own, fails=True),
            *said("key", "revoke", LABEL),
            *said("tail", key=own, fails=True),
            # Mistakes that invite an error to quote the key.
            *said("tail", key=tmp_path / "half.key", fails=True),
            *said("tail", key=key.text(), fails=True),
            *said("debug", "bundle", "--file", str(bundle), *logs),
        ]
    with tarfile.open(bundle) as archive:
        assert not [name for name in archive.getnames() if name.endswith(".errors")]
        texts += [archive.extractfile(member).read() for member in archive]
    # Logs, journals, snapshots, and the command lines in cluster.json.
    texts += [f.read_bytes() for f in folder.rglob("*") if f.is_file() and f.suffix != ".key"]
    traffic = [each.data for each in recorded()]
    (root,) = parse_keys((folder / "cluster.key").read_text(), "cluster.key")
    in_files = (root, root.first_admin(), key)
    secrets = {}
    for each in (*in_files, root.key(Role.SERVER), root.key(Role.ADMIN)):
        secrets |= spellings(each)
    label = {"label": LABEL.encode()}
    assert found_in(traffic, secrets | label) == set()
    assert found_in(texts, secrets | label) == {"label"}
    files = [file.read_bytes() for file in (own, *folder.glob("*.key"))]
    assert found_in(files, secrets) == {f"{each} as text" for each in in_files}

"""Erasure with real processes: afterwards, no file in the cluster's folder has an erased value."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Producer

import corfu
import corfu.sync
from tests.integration.archived_cluster import archived_cluster, evict_all
from tests.integration.running import (
    DEADLINE_S,
    JOURNAL_MB,
    run,
    run_json,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

SECRETS = {key: random.Random(key).randbytes(24) for key in ("ann", "bob", "eve")}
"""They are random, so that lz4 stores them unchanged."""


def files_with(folder, key):
    found = set()
    for path in filter(Path.is_file, folder.rglob("*")):
        # The servers are running, and may have removed or renamed the file.
        with suppress(FileNotFoundError):
            found |= {path.name} if SECRETS[key] in path.read_bytes() else set()
    return found


def produce_transactions(bootstrap):
    settings = {"transactional.id": "t", "compression.type": "lz4"}
    producer = Producer({"bootstrap.servers": bootstrap, **settings})
    producer.init_transactions(DEADLINE_S)
    for end in (producer.abort_transaction, producer.commit_transaction):
        producer.begin_transaction()
        for key, secret in SECRETS.items():
            producer.produce("orders", secret + bytes(500), key)
        producer.flush(DEADLINE_S)
        end(DEADLINE_S)


def erase_synchronously(address):
    with corfu.sync.connect(address) as log:
        log.table("users").erase_key("bob", timeout=100)
        log.stream("orders").erase_key("bob", purge=True, timeout=100)


async def test_purge_leaves_no_value_in_any_folder(tmp_path):
    async with (
        archived_cluster(tmp_path, replicas=2, archivers=2, gateways=1) as cluster,
        corfu.connect(cluster.cluster) as log,
        corfu.connect(cluster.cluster, compression="lz4") as compressing,
    ):
        orders = log.stream("orders")

        async def write():
            for key, secret in SECRETS.items():
                await orders.append(secret * (JOURNAL_MB << 15), key=key)
                await log.table("users").put(key, secret)
            records = [orders.record(each + bytes(500), key=key) for key, each in SECRETS.items()]
            await compressing.append_many(records)

        async def append_steadily():
            while True:
                await log.stream("other").append(bytes(1000))
                await asyncio.sleep(0.05)

        await write()
        await evict_all(log)
        await write()
        (gateway,) = (each for each in cluster.processes if each.program.role == "gateway")
        await asyncio.to_thread(produce_transactions, str(gateway.program.address))
        await evict_all(log)
        await until(
            lambda: asyncio.to_thread(files_with, tmp_path, "ann"),
            lambda names: any(name.startswith("spare") for name in names),
        )
        kept = [each async for each in orders.scan(key="eve")]

        appending = asyncio.create_task(append_steadily())
        erase = partial(run_json, cluster.cluster, "stream", "erase")
        assert (await erase("orders", "eve", "nobody", "--dry-run"))["keys_found"] == 1
        for name in ("orders", "users"):
            await erase(name, "ann", "--yes")
        assert files_with(tmp_path, "ann")
        await run(cluster.cluster, "archive", "run", "--purge")
        assert not files_with(tmp_path, "ann")
        await orders.append(SECRETS["bob"], key="bob")
        await asyncio.to_thread(erase_synchronously, cluster.cluster)
        assert not files_with(tmp_path, "bob")
        assert appending.cancel()

        assert [each async for each in orders.scan()] == kept
        assert [await log.table("users").get(key) for key in SECRETS] == [
            None,
            None,
            SECRETS["eve"],
        ]

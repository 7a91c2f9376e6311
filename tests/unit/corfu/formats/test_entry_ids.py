"""Entry ids are unique, and identify the client that created them."""

from __future__ import annotations

import copy
import os
import random

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.formats.entry_ids import EntryIds, client_of, new_client_id
from corfu.messages import Message, Write
from corfu.types import JUNK_ID, Address, EntryId
from tests.unit.corfu.client_world import DROP, Drop, FakeCluster, run


def cut(ids: bytes) -> list[EntryId]:
    return [EntryId(ids[at : at + 16]) for at in range(0, len(ids), 16)]


def test_ids_of_a_client_are_all_different_and_name_it() -> None:
    client = new_client_id(os.urandom)
    ids = EntryIds(client, os.urandom)
    made = [ids.new(), *cut(ids.several(64)), ids.new()]
    assert len(set(made)) == len(made) == 66
    assert {client_of(id_) for id_ in made} == {client}
    # Even if the system's random numbers are constant.
    poor = EntryIds(client, bytes)
    assert len({poor.new() for _ in range(300)}) == 300


def test_ids_of_a_duplicated_client_are_different() -> None:
    # As after a fork, or in two copies of a running machine's snapshot.
    one = EntryIds(new_client_id(os.urandom), os.urandom)
    one.several(5)
    other = copy.copy(one)
    assert not {*cut(one.several(64))} & {*cut(other.several(64))}


def test_random_id_is_not_attributed_to_a_client() -> None:
    rng = random.Random(1)
    random_ids = [EntryId(rng.randbytes(16)) for _ in range(10_000)]
    assert sum(client_of(id_) is not None for id_ in random_ids) <= 2
    assert client_of(JUNK_ID) is None


@pytest.mark.usefixtures("each_way")
def test_entries_of_a_log_carry_its_client_id_whatever_becomes_of_them() -> None:
    async def lossy(_: Address, message: Message) -> Drop | None:
        # Every second Write is lost, so those entries continue on the Python path.
        return DROP if isinstance(message, Write) and message.offset % 2 else None

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.script = lossy
        for number in range(4):
            await log.append(b"%d" % number)
        written = [entry for entry in cluster.held.values() if entry.entry]
        assert len({entry.entry_id for entry in written}) == 4
        assert {entry.entry_id[:6].hex() for entry in written} == {log.client_id}

    run(test)


@pytest.mark.more
def test_each_opened_log_has_a_client_id_of_its_own(tmp_path: object) -> None:
    with corfu.sync.local(f"{tmp_path}/one") as one, corfu.sync.local(f"{tmp_path}/two") as two:
        assert len(one.client_id) == 12
        assert one.client_id != two.client_id
    with corfu.sync.local(f"{tmp_path}/one") as again:
        assert again.client_id != one.client_id

"""The client's cache of server features: when it asks, and when an answer expires."""

from __future__ import annotations

import asyncio

import pytest

from corfu.client.server_features import RETRY_S, WAIT_S
from corfu.errors import UnavailableError
from corfu.messages import (
    FEATURE_FAN_OUT,
    FEATURE_KEYS,
    FEATURE_RELAY,
    DirectoryIs,
    GetDirectory,
    GetFeatures,
    GetTail,
)
from tests.unit.corfu.client_world import CLIENT, DROP, REPLICAS, address_of, make_layout, run

UNIT, LEADER = address_of(1), REPLICAS[0]


def cluster_of(log):
    return log.internals.backend.cluster


def test_concurrent_callers_share_one_query_per_epoch():
    async def test(fake, log):
        features = cluster_of(log).features
        for epoch in (1, 2):
            assert features.supports(UNIT, FEATURE_FAN_OUT) is None
            await asyncio.gather(*(features.wait_for_flags(UNIT, 1) for _ in range(20)))
            assert features.supports(UNIT, FEATURE_FAN_OUT) is True
            assert features.supports(UNIT, FEATURE_KEYS) is False
            assert len(fake.requests(GetFeatures)) == epoch
            fake.layout = make_layout(epoch + 1)
            await cluster_of(log).refresh()

    run(test)


def test_silent_server_stays_unknown_delays_one_call_and_is_asked_again():
    async def test(fake, log):
        features = cluster_of(log).features
        fake.offers = False
        began = fake.now()
        assert [await features.wait_for_flags(UNIT, 1) for _ in range(3)] == [0, 0, 0]
        assert fake.now() - began == pytest.approx(WAIT_S)
        await asyncio.sleep(RETRY_S)
        assert features.supports(UNIT, FEATURE_FAN_OUT) is None
        fake.offers = True
        await features.wait_for_flags(UNIT, 1)
        await asyncio.sleep(WAIT_S)
        assert features.supports(UNIT, FEATURE_FAN_OUT)

    run(test)


def test_reply_to_a_query_of_an_earlier_epoch_is_not_cached():
    async def test(fake, log):
        async def change_epoch(_to, message):
            if isinstance(message, GetFeatures):
                fake.layout = make_layout(2)
                await cluster_of(log).refresh()

        fake.script = change_epoch
        assert await cluster_of(log).features.query(UNIT, 1) == FEATURE_FAN_OUT
        assert cluster_of(log).features.supports(UNIT, FEATURE_FAN_OUT) is None

    run(test)


def test_prompt_reply_proves_only_its_feature_until_the_replica_times_out():
    async def drop(_to, _message):
        return DROP

    async def test(fake, log):
        features = cluster_of(log).features
        request = GetTail(fake.new_request(), False)
        assert await features.ask_optimistically(LEADER, request, FEATURE_RELAY, 1)
        assert not fake.requests(GetFeatures)
        assert features.supports(LEADER, FEATURE_RELAY) is True
        assert features.supports(LEADER, FEATURE_KEYS) is None
        fake.script = drop
        with pytest.raises(UnavailableError):
            await cluster_of(log).unconfirmed_tail(fake.now() + 1)
        assert features.supports(LEADER, FEATURE_RELAY) is None

    run(test)


def test_upgrade_and_downgrade_of_the_leader_are_noticed_without_a_new_layout():
    versions = [5, 6, 5]

    async def report(_to, message):
        if isinstance(message, GetDirectory):
            return DirectoryIs(message.request, CLIENT, versions.pop(0), True)
        return None

    async def test(fake, log):
        async def supports():
            return await log.directory.leader_supports(6, fake.now() + 1, "test")

        fake.script = report
        assert [await supports() for _ in range(3)] == [False, True, True]
        await asyncio.sleep(2)
        assert not await supports()

    run(test)

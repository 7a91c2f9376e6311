"""Test harness: a simulated cluster without gateways, and one with keys."""

import asyncio
import contextlib
import functools
from dataclasses import replace

import pytest

from corfu.client.cluster import Cluster
from corfu.client.directory.keys import KeyAdmin
from corfu.client.settings import ClientSettings
from corfu.errors import (
    UsageError,
)
from corfu.keys import ClusterKey, Role, parse_key
from corfu.messages import (
    DirectoryIs,
    GetDirectory,
    GetServer,
    GetToken,
)
from corfu.ports import UnansweredError
from corfu.sequencer.handlers import features
from corfu.tools.lab.sim.options import RELIABLE_NETWORK, Options
from corfu.tools.lab.sim.world import World
from tests.sim.harness import as_test, play

OPTIONS = Options(replicas=3, chains=1, units_per_chain=1, spares=0, snapshot_slots=4)


def leave_out_features(monkeypatch, *left_out):
    """Keep leaders from enabling features, as in a cluster that an earlier release has written.

    The next leader after `monkeypatch.undo()` enables them.
    """
    kept = [each for each in features.INITIAL_FEATURES if each not in left_out]
    monkeypatch.setattr(features, "INITIAL_FEATURES", kept)


def report_version(host, version):
    """Make a replica report another directory version, until it restarts."""
    core = host.process.core

    def reply(message, sender, _now):
        fields = core.identity.incarnation, version, core.directory.is_open
        core.requests.send(sender, DirectoryIs(message.request, *fields))

    core._handlers[GetDirectory] = reply


def leave_hole(world, log):
    """Take a token that is never written, and return its offset."""
    (leader,) = world.leaders()
    core = leader.process.core
    hole = core.tail
    request = GetToken(log.endpoint.new_request(), core.state.active.epoch, 1, 0, 0, 0, 0)
    core.handle(request, world.client_addresses[0], leader.clock)
    assert core.tail == hole + 1
    return hole


class ClusterScenario(World):
    """Simulated cluster with helpers for its directory and its replicas."""

    def __init__(self, seed=1, **options):
        super().__init__(seed, replace(OPTIONS, **options))

    def play(self, test_body):
        play(self, test_body(self))

    async def log(self):
        return await self.client()[0].open(timeout=20)

    async def directory(self):
        return (await self.log()).directory

    def within(self, seconds=20):
        return self.loop.time() + seconds

    @property
    def leader(self):
        running = [host for host in self.replicas if host.running]
        return max(running, key=lambda host: (host.process.core.leads, host.process.core.ballot))

    @property
    def follower(self):
        return next(host for host in self.replicas if host.running and host is not self.leader)

    def agreed(self):
        """Return the directory, checking that it is equal on all replicas."""
        found = [host.process.core.directory for host in self.replicas]
        assert len({(each.digest, each.pack()) for each in found}) == 1
        return found[0]


def cluster_test(**options):
    """Turn `async def test_x(world, ...)` into a test that runs in a new `ClusterScenario`."""
    return as_test(lambda test_body: ClusterScenario(**options).play(test_body))


class Keyed(ClusterScenario):
    """A cluster with keys "on", or "open" (every server has a key, but none is required)."""

    def __init__(self, keys="on", seed=1, **options):
        super().__init__(
            seed, **{"keys": keys, "units_per_chain": 2, "network": RELIABLE_NETWORK, **options}
        )
        (self.first,) = self.cluster_keys
        self.second = ClusterKey.new(self.cluster, self.entropy)

    def asking(self, key):
        driver = self.open_driver(self.native(), key)
        driver.link.cluster = self.cluster
        return driver

    def tool(self, key):
        cluster = Cluster(
            self.asking(key), ClientSettings(), self.rng, self.sequencers, lambda _: None
        )
        # Commands open the cluster first, which a refused key could not do.
        cluster._layout = self.leader.process.core.state.active
        return cluster

    async def order(self, call, *arguments, by=..., **options):
        admin = KeyAdmin(self.tool(self.first.first_admin() if by is ... else by))
        return await getattr(admin, call)(*arguments, self.within(), **options)

    async def refused(self, why, *arguments, **options):
        with pytest.raises(UsageError, match=why):
            await self.order(*arguments, **options)

    async def create(self, label, role=Role.WRITER, **options):
        return parse_key((await self.order("create", role, label, **options)).key)

    async def answers(self, host, key, kind=GetServer, *fields):
        driver = self.asking(key)
        with contextlib.suppress(UnansweredError):
            return await driver.ask(host.address, kind(driver.new_request(), *fields), 0.2)
        return None

    async def let_in(self, key):
        """Return at how many servers."""
        found = await asyncio.gather(*(self.answers(host, key) for host in self.hosts))
        return sum(each is not None for each in found)

    async def restart(self, host, *keys):
        if host.running:
            await host.group.run(asyncio.ensure_future, host.process.drain())
        host.kill()
        host.keys = keys
        host.start()
        await asyncio.sleep(1)

    def said(self, text):
        return [line for host in self.hosts for line in host.log if text in line]

    @contextlib.asynccontextmanager
    async def appending(self, pause_s_max):
        log, pauses, goes_on = await self.log(), [], True

        async def append():
            while goes_on:
                began = self.loop.time()
                await log.append(b"x", timeout=20)
                pauses.append(self.loop.time() - began)
                await asyncio.sleep(0.1)

        task = asyncio.ensure_future(append())
        yield
        await asyncio.sleep(0.3)
        goes_on = False
        await task
        assert max(pauses) < pause_s_max


def keyed_test(keys="on", **options):
    """Like `cluster_test`, in a `Keyed` cluster that has accepted an append."""

    async def whole(test_body, world):
        await (await world.log()).append(b"first")
        await asyncio.sleep(0.3)
        await test_body(world)

    return as_test(lambda body: Keyed(keys, **options).play(functools.partial(whole, body)))

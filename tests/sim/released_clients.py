"""Seeds in which some of the stalled writers and their followers run the last release.

    python -m tests.sim.released_clients FIRST COUNT [FEATURE ...]

The release's sources come from git, and are imported under another name. They use no fast path.
"""

# ruff: noqa: T201 - a command.

import asyncio
import io
import re
import subprocess
import sys
import tempfile
import zipfile
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest

from corfu.formats.value import Value
from corfu.keys import Role
from corfu.runtime.driver import Driver
from corfu.tools.lab.sim import seed as seed_module
from corfu.tools.lab.sim.checks import link_auditor
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.stalled_writers import StalledWriters
from corfu.tools.lab.sim.features import draw_with_features, with_low_cost
from corfu.tools.lab.sim.options import BASE_KINDS, STORM_KINDS
from corfu.types import State
from tests.integration.releases import LAST_RELEASE

PACKAGE = f"corfu_{LAST_RELEASE}"


def released(module):
    return import_module(f"{PACKAGE}.{module}")


@contextmanager
def released_clients():
    """Add the last release's clients to all seeds with stalled writers."""
    git = ["git", "archive", "--format=zip", f"{LAST_RELEASE}:corfu"]
    done = subprocess.run(git, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"needs commit {LAST_RELEASE}: git fetch --unshallow")
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        zipfile.ZipFile(io.BytesIO(done.stdout)).extractall(Path(folder, PACKAGE))
        for file in Path(folder).rglob("*.py"):
            file.write_text(re.sub(r"\bfrom corfu\b", f"from {PACKAGE}", file.read_text()))
        patch.syspath_prepend(folder)
        patch.setattr(seed_module, "StalledWriters", MixedStalledWriters)
        patch.setattr(link_auditor, "Driver", Driver | released("runtime.driver").Driver)
        try:
            yield
        finally:
            for name in [each for each in sys.modules if each.startswith(PACKAGE)]:
                del sys.modules[name]


def new_client(world):
    key = world.client_key(Role.ADMIN)
    driver = released("runtime.endpoint").open_endpoint(
        world.open_socket(key),
        cluster=None,
        settings=released("config").LinkSettings(
            datagram_bytes_max=world.options.datagram_bytes_max
        ),
        rng=world.rng,
        entropy=world.entropy,
        loop=world.loop,
        on_fatal=world.fail,
        native=None,
        key=key and released("keys").parse_key(key.text()),
    )

    async def stop():
        driver.stop()

    return released("client.log_client").LogClient(
        driver,
        released("client.settings").ClientSettings(),
        rng=world.rng,
        entropy=world.entropy,
        sequencers=world.sequencers,
        on_cluster=lambda cluster: setattr(driver.link, "cluster", cluster),
        on_close=stop,
    )


async def connect(world):
    log = new_client(world)
    while True:
        with suppress(released("errors").UnavailableError):
            return await log.open(timeout=5)
        await asyncio.sleep(0.05)


class MixedStalledWriters(StalledWriters):
    """Every second writer process, and the first stream's follower, are of the release."""

    _started = 0

    async def _write(self):
        self._started += 1
        if self._started % 2:
            await self._append_with_stalls(await connect(self._world))
        else:
            await super()._write()

    async def _append(self, log):
        with suppress(released("errors").AppendError):
            await super()._append(log)
            if type(log).__module__.startswith(PACKAGE):
                self._world.count("released appends")

    async def _follow(self, follower):
        if follower is self._followers[0]:
            await self._follow_as_released(follower)
        else:
            await super()._follow(follower)

    async def _follow_as_released(self, follower):
        log = await connect(self._world)
        only = released("formats.filters").Filter(follower.only.streams)
        async with aclosing(log._backend.scan(0, None, 5.0, only)) as lists:
            async for values in lists:
                for each in values:
                    if each.offset < follower.reached:
                        raise RuleBroken(f"passed: offset {each.offset} came out of order")
                    follower.reached, state = each.offset + 1, State[each.state.name]
                    if each.headers or state is not State.DATA:
                        follower.values[each.offset] = Value(each.offset, state)
                        self._world.count("released reads")


def run_seed(seed, features=()):
    """Run a seed with stalled writers, and with transactions that are cancelled, if it has any."""
    options = with_low_cost(draw_with_features(seed, features), seed)
    options = replace(
        options,
        kinds=BASE_KINDS if options.kinds == STORM_KINDS else options.kinds,
        streams=True,
        streams_first=True,
        stalled_writers=2,
        seconds=max(options.seconds, 2.0),
        transact_cancel_share=0.2,
    )
    return seed_module.simulate(seed, options)


def main(first, count, *features):
    failures = 0
    with released_clients():
        for seed in range(int(first), int(first) + int(count)):
            report = run_seed(seed, features)
            failures += report.problem is not None
            appends = report.faults.get("released appends", 0)
            print(f"{seed}: {report.problem or 'ok'} ({appends} released appends)", flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

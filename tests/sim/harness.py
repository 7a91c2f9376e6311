"""Test harness: runs coroutines and seeds in simulated clusters."""

import functools
import inspect

from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate

QUIET = Options(
    replicas=1, chains=1, units_per_chain=1, spares=0, clients=1, soon=True, seconds=1.5,
    trim_clients=0.0, only_faults=frozenset(), audits_copies=True, large_share=0.0,
    record_bytes_max=3000, unit_journal_bytes=32 << 10,
)  # fmt: skip
"""A short, audited seed of the smallest cluster, without faults."""


def play(world, main):
    """Start a cluster, run a coroutine in it, and raise any failure of its processes."""
    try:
        world.start()
        return world.loop.run(main)
    finally:
        world.loop.close()
        world.check()


def as_test(run, supplied=1):
    """Return a decorator that turns `async def test_x(first, ...)` into a test.

    The test calls `run` with the function. `run` passes its first `supplied` arguments, and pytest
    the others.
    """

    def decorate(test_body):
        @functools.wraps(test_body)
        def test(**arguments):
            run(functools.partial(test_body, **arguments))

        del test.__wrapped__
        others = list(inspect.signature(test_body).parameters.values())[supplied:]
        test.__signature__ = inspect.Signature(others)
        return test

    return decorate


def passing_run(seed, options):
    """Run a seed that must violate no rule, and return its report."""
    report = simulate(seed, options)
    assert report.problem is None, seed
    return report


def before_next_call(owner, method, action):
    """Await `action()` once, before the next call of an object's asynchronous method."""

    async def delayed(*arguments, **options):
        delattr(owner, method)
        await action()
        return await getattr(owner, method)(*arguments, **options)

    setattr(owner, method, delayed)


def calls_of(owner, method):
    """Return a list that gets the arguments of each later call of a method."""
    real, calls = getattr(owner, method), []

    def counted(*arguments, **options):
        calls.append(arguments)
        return real(*arguments, **options)

    setattr(owner, method, counted)
    return calls

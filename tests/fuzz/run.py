"""Feeds one seed's mutants to a target, until the count is reached or a check fails."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from .bounds import unstuck
from .corpus import Corpus
from .mutate import Mutator
from .stages import Stages
from .target_cipher import CipherTarget
from .target_client import ClientTarget
from .target_group import GroupTarget
from .target_link import LinkTarget
from .target_unit import UnitTarget

_BATCH = 200
"""Small, so that even a slow machine finishes the costliest batch well within `STUCK_CPU_S`."""


class Target(Protocol):
    """A receive path, and the rules that it must keep."""

    name: str
    dispatched_min: float
    stages: Stages
    corpus: Corpus

    def take(self, datagram: bytes, kind: int) -> None:
        """Feed one datagram to the receive path."""
        ...

    def finish(self) -> None:
        """Collect the final counts, and run the final checks."""
        ...

    def close(self) -> None:
        """Free what the target holds, also after a crash."""
        ...


TARGETS: dict[str, Callable[[int], Target]] = {
    "link": LinkTarget,
    "seal": CipherTarget,
    "unit": UnitTarget,
    "replica": GroupTarget,
    "client": ClientTarget,
}


SHARES = {"link": 0.807, "seal": 0.1, "unit": 0.04, "replica": 0.05, "client": 0.003}
"""Fraction of a full run's datagrams for each target. Most go to the cheapest."""


class CrashError(Exception):
    """A target failed. Holds the datagram, and how to reproduce the failure."""

    def __init__(self, target: str, seed: int, number: int, datagram: bytes, why: str) -> None:
        super().__init__(
            f"{target}: {why}\n"
            f"datagram {number} of seed {seed}: {datagram.hex()}\n"
            f"again: python -m tests.fuzz --replay {target}:{seed}:{number}"
        )
        self.target, self.seed, self.number, self.datagram = target, seed, number, datagram


@dataclass(slots=True)
class Outcome:
    """What a run found. `worst_s` is 0 if it was not timed."""

    stages: Stages
    worst_s: float = 0.0
    worst: bytes = b""
    cpu_s: float = 0.0


def run(
    name: str,
    seed: int,
    datagrams: int,
    *,
    timed: bool = False,
    progress: Callable[[int], None] | None = None,
) -> Outcome:
    """Feed `datagrams` mutants to a target.

    Args:
        name: The target's name.
        seed: The random seed.
        datagrams: Number of mutants.
        timed: Measure the CPU time of the slowest one.
        progress: Called with the number of mutants since the previous call.

    Raises:
        CrashError: A core raised an exception or violated a rule.
    """
    began = time.process_time()
    target = TARGETS[name](seed)
    mutator = Mutator(target.corpus, seed)
    outcome = Outcome(target.stages)
    done, datagram = 0, b""
    try:
        while done < datagrams:
            count = min(_BATCH, datagrams - done)
            with unstuck():
                for _ in range(count):
                    datagram = mutator.next()
                    done += 1
                    if timed:
                        started = time.thread_time()
                        target.take(datagram, mutator.kind)
                        took = time.thread_time() - started
                        if took > outcome.worst_s:
                            outcome.worst_s, outcome.worst = took, datagram
                    else:
                        target.take(datagram, mutator.kind)
            if progress is not None:
                progress(count)
        target.finish()
    except Exception as error:
        why = f"{type(error).__name__}: {error}"
        target.close()
        raise CrashError(name, seed, done, datagram, why) from error
    outcome.cpu_s = time.process_time() - began
    return outcome


def warm_up(name: str, seed: int) -> None:
    """Bring a target to its peak memory use, so that any further growth is a leak."""
    run(name, seed, 5000)


def replay(name: str, seed: int, number: int) -> bytes:
    """Repeat a run up to datagram `number` (from 1); returns that datagram if nothing breaks.

    Raises:
        CrashError: Something broke again.
    """
    target = TARGETS[name](seed)
    mutator = Mutator(target.corpus, seed)
    datagram = b""
    run(name, seed, number)
    for _ in range(number):
        datagram = mutator.next()
    return datagram

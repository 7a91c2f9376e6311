"""Each fuzz target finds a planted bug, and the corpus covers every message."""

from __future__ import annotations

import math
from typing import Any

import pytest

from corfu import codec
from corfu.client import cluster
from corfu.codec import OPEN_KINDS
from corfu.link import core
from corfu.link.cipher import DatagramCipher
from corfu.link.control import FRAGMENT_ACK, FRAGMENT_PROBE
from corfu.link.reassembly import Reassembly
from corfu.messages import KINDS, ROLE_OF_KIND, Grant
from corfu.sequencer.handlers.grants import Grants
from corfu.sequencer.paxos import node
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.storage_units.repair.resolve import ResolveHandler
from corfu.types import Offset
from tests.planted import planting
from tests.unit.machines import Plant

from . import bounds
from .corpus import build, every_datagram
from .mutate import Mutator
from .run import CrashError, replay, run
from .target_link import LinkTarget
from .world import UNIT_NAMES


@pytest.mark.more
def test_corpus_has_every_kind_of_the_registry_in_every_form() -> None:
    forms = build(UNIT_NAMES, 1).forms
    control = {FRAGMENT_ACK, FRAGMENT_PROBE}
    assert set(forms) == set(ROLE_OF_KIND) | control
    for kind in ROLE_OF_KIND:
        wanted = {"single", "burst", "transfer"} | ({"no cluster"} if kind in OPEN_KINDS else set())
        assert forms[kind] == wanted
    assert all(forms[kind] == {"control"} for kind in control)


@pytest.mark.more
def test_corpus_is_valid_and_its_messages_decode() -> None:
    target = LinkTarget(1)
    for sample in every_datagram(target.corpus):
        target.take(sample.datagram, sample.kind)
    stages = target.stages
    assert stages.digest == stages.frame == 0
    whole = {name for name, count in stages.kinds.items() if count}
    assert whole == {kind.__name__ for kind in KINDS.values()}


@pytest.mark.more
def test_mutants_are_deterministic_and_nearly_all_differ_from_the_corpus() -> None:
    corpus = build(UNIT_NAMES, 1)
    one, other = Mutator(corpus, 7), Mutator(corpus, 7)
    mutants = [one.next() for _ in range(5000)]
    assert mutants == [other.next() for _ in range(5000)]
    valid = {sample.datagram for sample in every_datagram(corpus)}
    # Fragments of a set are sent as they are, but in another order.
    assert sum(mutant in valid for mutant in mutants) < 500
    assert len(set(mutants)) > 4000


def eviction_is_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reassembly, "_evict", lambda self: None)
    monkeypatch.setattr(bounds, "STUCK_CPU_S", 2.0)


def held_bytes_are_not_counted_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reassembly, "_remove", lambda self, key: self._partials.pop(key))


def decoder_of_lists_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    decode = codec.decode_body

    def planted(kind: int, *args: Any) -> Any:
        message = decode(kind, *args)
        if isinstance(message, Grant) and message.count > 2**40:
            raise IndexError("planted")
        return message

    monkeypatch.setattr(codec, "decode_body", planted)


def window_is_not_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    write = WriteHandler.write

    def planted(self: WriteHandler, message: Any, sender: Any, now: float) -> Any:
        unit_state = self._context.unit_state
        unit_state.window_end = max(unit_state.window_end, min(message.offset + 1, Offset(2**40)))
        return write(self, message, sender, now)

    monkeypatch.setattr(WriteHandler, "write", planted)


def resolutions_reach_above_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug that the fuzz found: kept here as a plant."""
    resolve = ResolveHandler.resolve

    def planted(self: ResolveHandler, message: Any, sender: Any, now: float) -> Any:
        unit_state = self._context.unit_state
        before, unit_state.window_end = unit_state.window_end, Offset(2**63)
        try:
            return resolve(self, message, sender, now)
        finally:
            unit_state.window_end = before

    monkeypatch.setattr(ResolveHandler, "resolve", planted)


def strangers_are_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "_is_discovery", lambda frame: True)


def paxos_values_are_not_screened(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other bugs that the fuzz found in replicas: unknown commands, and the last round."""
    monkeypatch.setattr(node, "message_problem", lambda message, known, applied: None)


def handler_grants_an_offset_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    grant = Grants.grant

    def planted(self: Grants, *arguments: Any) -> Any:
        answer = grant(self, *arguments)
        self.next = Offset(self.next - 1)
        return answer

    monkeypatch.setattr(Grants, "grant", planted)


def slow_writers_are_believed(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the fuzz found in clients: a number that fits no Read."""

    monkeypatch.setattr(cluster, "_HOLE_WAIT_S_MAX", math.inf)


FIRST_SEEDS = {"client": 6, "unit": 39, "replica": 6}
"""Where to begin, so that each bug is found at once."""


def _run_until_found(target: str) -> None:
    first = FIRST_SEEDS.get(target, 5)
    for seed in range(first, first + 10):
        run(target, seed, 30_000)


@pytest.mark.parametrize(
    ("target", "plant"),
    [
        pytest.param("link", eviction_is_off, marks=pytest.mark.more),
        ("link", held_bytes_are_not_counted_back),
        ("link", decoder_of_lists_raises),
        ("link", strangers_are_taken),
        pytest.param("unit", window_is_not_looked_at, marks=pytest.mark.more),
        pytest.param("unit", resolutions_reach_above_the_window, marks=pytest.mark.long),
        pytest.param("replica", paxos_values_are_not_screened, marks=pytest.mark.more),
        pytest.param("replica", handler_grants_an_offset_twice, marks=pytest.mark.more),
        pytest.param("client", slow_writers_are_believed, marks=pytest.mark.long),
    ],
)
def test_target_finds_a_planted_bug(
    target: str, plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(CrashError) as crash:
        _run_until_found(target)
    assert f"--replay {target}:" in str(crash.value)


@pytest.mark.more
def test_replay_reproduces_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    decoder_of_lists_raises(monkeypatch)
    with pytest.raises(CrashError) as first:
        run("link", 5, 100_000)
    with pytest.raises(CrashError) as second:
        replay("link", 5, first.value.number)
    assert str(first.value) == str(second.value)
    monkeypatch.undo()
    assert replay("link", 5, first.value.number) == first.value.datagram


@pytest.mark.more
@pytest.mark.parametrize("words", [("needed <= role", "True"), ("requester != name", "False")])
def test_missing_role_or_name_check_is_found_by_authenticated_mutants(words):
    broken = planting.plant([planting.edit(DatagramCipher, "_filter_frames", words)])
    with broken, pytest.raises(CrashError, match="was taken under"):
        run("seal", 1, 5000)

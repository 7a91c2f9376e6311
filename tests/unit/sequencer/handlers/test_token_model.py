"""Token grants against a small model: what was granted, to whom, in which epoch."""

from __future__ import annotations

from types import ModuleType

import pytest
from msgspec.structs import replace

from corfu.sequencer.handlers.grants import Grants, _Client
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.types import Offset
from tests.unit.machines import Plant, explore
from tests.unit.sequencer.handlers.token_model import TokenModel, model


@pytest.mark.sized
def test_grants_after_any_row_of_requests_are_those_of_the_model(
    implementation: ModuleType,
) -> None:
    explore(model(implementation), 150, 40)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_grants_after_very_many_rows_of_requests_are_those_of_the_model(
    implementation: ModuleType,
) -> None:
    explore(model(implementation), 4000, 50)


def answers_are_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Grants, "_keep", lambda self, request, granted: None)


def pruned_requests_are_granted_again(monkeypatch: pytest.MonkeyPatch) -> None:
    prune = _Client.prune

    def planted(self: _Client, floor: int) -> None:
        prune(self, floor)
        self.floor = 0

    monkeypatch.setattr(_Client, "prune", planted)


def refused_reserve_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    reserved = TokenHandler.reserved
    monkeypatch.setattr(
        TokenHandler,
        "reserved",
        lambda self, until, now: reserved(self, until or Offset(10**6), now),
    )


def epoch_is_not_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    ask = TokenHandler.handle

    def planted(self, request, sender, now, *, paused):  # type: ignore[no-untyped-def]
        return ask(self, replace(request, epoch=self.epoch), sender, now, paused=paused)

    monkeypatch.setattr(TokenHandler, "handle", planted)


@pytest.mark.parametrize(
    "plant",
    [
        answers_are_not_kept,
        pytest.param(pruned_requests_are_granted_again, marks=pytest.mark.more),
        pytest.param(refused_reserve_counts, marks=pytest.mark.more),
        epoch_is_not_looked_at,
    ],
)
def test_token_model_finds_a_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, KeyError)):
        explore(TokenModel, 400, 40, shrink=False)

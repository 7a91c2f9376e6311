"""Each planted bug is found, and the printed moves reproduce it."""

from __future__ import annotations

import pytest

from tests.size import sized

from .checks import assert_found
from .explorer import Explorer
from .planted import PLANTED
from .planted_chain import CHAIN_BUGS
from .planted_paxos import PAXOS_BUGS

pytestmark = pytest.mark.sized

SOON = 20_000
"""All of them are found within so many states."""


IN_CORES = list(PAXOS_BUGS | CHAIN_BUGS)
"""The others have tests of their own."""


@pytest.mark.parametrize("name", IN_CORES[:: sized(8, 4, 1)])
def test_planted_bug_is_found_and_its_moves_reproduce_it(name: str) -> None:
    assert_found(name, SOON)
    assert PLANTED[name].what


def test_planted_bug_is_gone_afterwards() -> None:
    bug = PLANTED["head-acknowledges"]
    report = bug.explore(SOON)
    assert report.violation is not None
    with bug.planted() as model:
        pass
    explorer = Explorer(model)
    # The same moves: the last one is not even possible without the bug.
    with pytest.raises(LookupError, match="Written"):
        explorer.follow([*report.violation.moves, "u1 -> writer: Written"])

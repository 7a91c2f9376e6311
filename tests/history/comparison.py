"""Runs the history checker and the reference checker on the same random histories."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.generator import OperationWeights, generate_history
from corfu.tools.lab.history.operations import FinalLog, Operation

from .mutations import mutated
from .reference_checker import GivenUpError, ReferenceChecker

SHARES = OperationWeights(append=4, read=3, scan=0.6, follow=0.6, tail=1.5, fill=0.8, trim=0.6)
OPERATIONS_MAX = 12

BEYOND = frozenset({"call-order", "stream-order", "many-order", "batch"})
"""Rules that the reference checker's model does not cover."""


@dataclass(slots=True)
class Comparison:
    """Counts of how often the two checkers agreed.

    Attributes:
        sound: Histories that both accept.
        unsound: Histories that both reject.
        given_up: Histories on which the reference checker ran out of time.
        rules: Number of violations of each rule.
        differing: Histories on which they disagree.
    """

    sound: int = 0
    unsound: int = 0
    given_up: int = 0
    rules: Counter[str] = field(default_factory=Counter)
    differing: list[tuple[list[Operation], FinalLog]] = field(default_factory=list)

    def add(self, reference: ReferenceChecker, history: list[Operation], final: FinalLog) -> None:
        """Run both checkers on one history."""
        rules = {violation.rule for violation in check(history, final)} - BEYOND
        try:
            legal = reference.is_linearizable(history, final)
        except GivenUpError:
            self.given_up += 1
            return
        self.rules.update(rules)
        if legal == bool(rules):
            self.differing.append((history, final))
        elif legal:
            self.sound += 1
        else:
            self.unsound += 1


def compare(
    reference: ReferenceChecker, rng: random.Random, count: int, *, mutating: bool
) -> Comparison:
    """Generate `count` histories, optionally mutate each, and run both checkers on them."""
    comparison = Comparison()
    for _ in range(count):
        history: list[Operation] = []
        final = FinalLog({}, 0)
        while not history:
            history, final = generate_history(rng, rng.randint(3, OPERATIONS_MAX), SHARES)
        if mutating:
            history, final = mutated(rng, history, final)
        comparison.add(reference, history, final)
    return comparison

"""The random generators of a simulation."""

import random


def generator(name: str, seed: int) -> random.Random:
    """Return the generator of one part of a run. A new name changes the runs of all seeds."""
    return random.Random(f"{name}-{seed}")  # noqa: S311 - runs must be repeatable

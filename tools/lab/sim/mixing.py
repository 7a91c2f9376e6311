"""Draws the cluster of a mixed seed, and the changes of its size during the run."""

from __future__ import annotations

from dataclasses import replace

from corfu.tools.lab.sim.fault.full_chains import with_some_full_chains
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.operators.copies import with_some_copies_changes
from corfu.tools.lab.sim.operators.disasters import with_disasters
from corfu.tools.lab.sim.operators.replica_changes import with_some_replica_changes
from corfu.tools.lab.sim.operators.retirement import with_some_retirements

from .options import STORM_KINDS, Options

GROWN_SHARE = 0.4
"""Probability that a small cluster gets three replicas, and separately two chains or a spare."""

DISASTER_SHARE = 0.12
"""Fraction of the mixed seeds with a disaster."""


def with_mixed_cluster(options: Options, seed: int) -> Options:
    """Enlarge some of the small clusters that features get, and add a disaster to some seeds."""
    rng = generator("mixed cluster", seed)
    replicas, chains, spares = (rng.random() < GROWN_SHARE for _ in range(3))
    options = replace(
        options,
        replicas=max(options.replicas, 3 if replicas else 1),
        chains=max(options.chains, 2 if chains else 1),
        spares=max(options.spares, int(spares)),
    )
    if rng.random() >= DISASTER_SHARE:
        return options
    # The check of a disaster knows all streams and their records.
    return replace(with_disasters(options), stalled_writers=0)


def with_some_resizing(options: Options, seed: int) -> Options:
    """Let some seeds retire or fill chains, or change their numbers of replicas or copies."""
    if options.kinds == STORM_KINDS:
        # Their check of the units' delays allows for no copying.
        return options
    options = with_some_replica_changes(with_some_retirements(options, seed), seed)
    return with_some_copies_changes(with_some_full_chains(options, seed), seed)

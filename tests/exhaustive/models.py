"""All models by name, and how much of each the tests explore."""

from __future__ import annotations

from . import (
    bounds,
    chain,
    consumers,
    key_shared,
    membership,
    open_tokens,
    paxos,
    predecessors,
    queues,
    replication_factor,
    restriping,
    retained,
    stream_removal,
    transactions,
    trimmed,
    unsealed_chains,
)
from .fan_out import model as fan_out
from .model import Model


def models() -> dict[str, Model]:
    """Return all models by name."""
    kinds = (
        paxos,
        predecessors,
        chain,
        fan_out,
        consumers,
        transactions,
        membership,
        stream_removal,
        trimmed,
        replication_factor,
        open_tokens,
        unsealed_chains,
        queues,
        key_shared,
        restriping,
        retained,
        bounds,
    )
    return {name: model for kind in kinds for name, model in kind.models().items()}


def chosen(prefixes: tuple[str, ...], faults: dict[str, int]) -> list[Model]:
    """Return the models with these names or name prefixes, using the given fault budgets.

    Raises:
        LookupError: No model matches a name.
    """
    found: dict[str, Model] = {}
    known = models()
    for prefix in prefixes or ("",):
        names = [prefix] if prefix in known else [n for n in known if n.startswith(prefix)]
        matching = {name: known[name] for name in names}
        if not matching:
            raise LookupError(prefix)
        found.update(matching)
    for model in found.values():
        model.budgets.update(faults)
    return list(found.values())

"""Models of fan-out writes and relayed appends (docs/internals/rules-appends.md).

No production code runs here. `unit`, `clients` and `leader` restate the rules as simply as
possible, `model` defines the invariants, and `planted` breaks each rule in turn.
"""

"""Appends in fewer trips, as models: spread writes, and carried ones (docs/reference/protocol.md).

No real core runs here. Each node states the rules as plainly as it can: `unit`, `clients` and
`leader`; `model` says what must hold, and `planted` breaks one rule after the other.
"""

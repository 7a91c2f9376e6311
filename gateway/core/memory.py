"""The rules that keep slow clients from holding all the buffer memory of a gateway."""

STALLED_S = 3.0
"""While memory is short, a transfer that makes no progress for this long is ended."""


def share_bytes(held_bytes: int, bytes_max: int) -> int:
    """Return the memory that one transfer may take while other transfers hold `held_bytes`.

    Part of the free memory is withheld, so that stalled transfers leave room for smaller ones.
    """
    assert 0 <= held_bytes <= bytes_max
    free_bytes = bytes_max - held_bytes
    return free_bytes - min(free_bytes // 2, held_bytes // 8)


def spare_bytes(size_bytes: int, bytes_max: int) -> int:
    """Return how much other transfers may hold, so that `share_bytes` still allows `size_bytes`."""
    assert 0 <= size_bytes <= bytes_max
    return (bytes_max - size_bytes) * 8 // 9

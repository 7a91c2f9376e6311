"""The public import path of `Transaction`."""

from corfu.transactional.transactions import Transaction

__all__ = ["Transaction"]

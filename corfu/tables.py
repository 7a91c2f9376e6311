"""The public import path of `Table` and `Change`."""

from corfu.transactional.tables import Change, Table

__all__ = ["Change", "Table"]

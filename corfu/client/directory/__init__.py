"""A client's requests to the directory: streams, tables, keys and tenants."""


def __getattr__(name: str) -> object:
    """Return the public function that pickles of release 0.5 expect in this module."""
    if name != "checked_streams":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from .client import checked_streams

    return checked_streams

"""The embedded log: the API of a cluster client, for one process and one folder.

`opening` implements `corfu.local`, and `folder` formats and recovers the data folder. `local_log`
and `local_backend` implement the public `Log` with four parts, which share a `context`:

- `appender` checks conditions, and queues calls.
- `journal_writer` commits them to `store`, which wraps a storage unit's store.
- `reader` serves scans.
- `stream_changes` trims and deletes.

`names` stores the stream names. `cleaner` moves older entries to the segments that `catalog` lists,
and `history` reads those. `expiry` deletes the old rows of tables.
"""

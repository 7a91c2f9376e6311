"""The client's appends.

`append` queues calls and batches them into entries, and `direct` starts the entries that bypass the
queue. `pending` holds their shared state. `sender` takes each entry to its outcome: `tokens` gets
its offset and `write` stores it, unless `relay` has the leader do both. `order` keeps the entries
in the order of their calls. `fast_path` handles the common case in Rust.
"""

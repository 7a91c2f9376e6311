"""The client's appends.

`packing` batches records into entries, `append` schedules them, `tokens` gets their offsets and
`write` stores them. `fast_path` handles the common case in Rust. `fan_out` and `relay` save round
trips between distant hosts.
"""

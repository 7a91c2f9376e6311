"""The cluster client: async procedures over the `Network` and `Clock` ports, without I/O.

`log_client` implements the public `Log`, and `connecting` is the only module that opens a socket.
`cluster` tracks the layout and the leader.

Appending: `packing` batches records into entries, `append` schedules them, `tokens` gets their
offsets and `write` stores them. `fast_path` handles the common case in Rust. `fan_out` and `relay`
save round trips between distant hosts.

Reading: `read`, `follow` and `filtered` merge the chains, each of which is read by `chain_reader`.
`read_ahead` sizes a scan's requests, and `cache` keeps final values. Consumer groups use
`assignment` and `heartbeat`.
"""

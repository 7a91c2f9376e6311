"""The cluster client: async procedures over the `Network` and `Clock` ports, without I/O.

`log_client` implements the public `Log`, and `connecting` is the only module that opens a socket.
`cluster` tracks the layout and the leader. `appends` and `reads` hold the two data paths.
"""

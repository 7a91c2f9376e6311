"""The client of a cluster: async procedures over the ports `Network` and `Clock`, no I/O.

`cluster` knows the layout and the leader, `packing` makes entries of records, `settle` gets them
offsets and verdicts, `append` brings them into the log, by the compiled path (`plain`) where that
can be, and in fewer trips (see also `carry`) where those are long. `read` gets them out, each
chain by `chain_reader`. `log_client` is what users hold, `connecting` the one module that opens a
socket.
"""

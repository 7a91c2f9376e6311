"""`corfu bench`: measures a cluster's throughput, latency and CPU usage.

Each module in `commands/` is one command. Most commands start a cluster (`target`), run jobs
(`jobs/`) in worker processes (`worker_pool`, `worker`), and print their statistics (`stats/`).
`peers/` has the other systems that this log is compared with.
"""

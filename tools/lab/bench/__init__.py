"""`corfu bench`: measures a cluster's throughput, latency and CPU usage.

Each module in `commands/` is one command. Most commands start a cluster (`target`), run jobs
(`jobs/`) in worker processes (`worker_pool`, `worker`), and print their statistics (`stats/`).
The `*_workloads` modules measure one feature each, against `goals`. `peers/` has the other systems
that this log is compared with. All commands share `options` and `report`.
"""

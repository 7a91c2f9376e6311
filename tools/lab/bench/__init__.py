"""`corfu bench`: measures a cluster's throughput, latency and CPU usage.

Each module in `commands/` is one command, and all share `options`, `target` and `report`.

- `append`, `read`, `follow`, `tokens` and `disk` run `jobs/` in worker processes (`benchmark`,
  `worker`), and print their statistics (`stats/`).
- `compare`, `kafka` and `network` run a `comparison` of `trials` with other systems (`peers/`).
- `calls` runs the workloads of `call_table` with `call_runner`, and reports their `cliffs`.
"""

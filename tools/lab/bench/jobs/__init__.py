"""Jobs: the workloads that a benchmark's worker processes run."""

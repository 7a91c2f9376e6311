"""Client workloads that exercise a log and record each operation in a history."""

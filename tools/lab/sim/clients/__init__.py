"""The workloads of native clients: groups, queues, transactions and mirrors."""

"""Commands that inspect and reconfigure a cluster."""

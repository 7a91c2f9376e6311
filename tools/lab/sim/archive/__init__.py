"""Simulated archivers and backups, with their workloads and checks."""

"""Simulated machines: the event loop, CPUs, disks, the network and other services."""

"""Simulated operators, who resize, repair and recover the cluster."""

"""The values that describe a cluster: its layout, goals, limits, rights and features."""

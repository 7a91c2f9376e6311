"""The problems and remarks that tools derive from the servers' reports."""

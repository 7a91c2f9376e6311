"""Reports on a cluster's state as text and JSON, for the commands and the console."""

"""Asynchronous tasks of the leader: reconfiguration, failure detection, repair and trimming."""

"""Disaster recovery: from lost replicas, and from the power loss of a chain. Uses only ports."""

"""The parts of a consumer group's member, for the cluster client and the embedded log."""

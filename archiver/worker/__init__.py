"""The worker's tasks: archiving, eviction, compaction, retention and erasure."""

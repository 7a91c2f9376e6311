"""Options for the seeds that were chosen for what happens in their runs."""

UNSTRESSED = (
    "limits=default",
    "idle_archive=default",
    "archive_table=default",
    "call_cancel_share=default",
    "transact_cancel_share=default",
    "cancelled_writes=default",
    "burst_calls=default",
    "lasting_kinds=default",
    "partial_kinds=default",
    "partial_s=default",
    "retirements=default",
    "first_offset=default",
    "copies_changes=default",
    "archiver_changes=default",
    "archive_moves=default",
    "stream_changes=default",
    "conditional_writers=default",
    "full_chains=default",
    "replica_counts=default",
    "burst_gap_s=default",
    "wrong_wall_clocks=default",
)
"""Overrides for a seed that was found before seeds drew these options."""

"""The sequencer's knowledge of the storage units: liveness tracking and layout planning."""

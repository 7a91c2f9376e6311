"""The invariants and progress checks of a seed."""

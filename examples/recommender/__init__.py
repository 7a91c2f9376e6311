"""A shop whose recommendations follow every click. docs/recommender.md is the tour."""

"""Example shop whose recommendations update on every click. See docs/recommender.md."""

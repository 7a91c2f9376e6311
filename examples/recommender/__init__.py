"""Example shop whose recommendations update on every click. See docs/start/tutorial.md."""

"""The gate and the full run. See "Continuous integration" in CONTRIBUTING.md."""

"""The `corfu` command: CLI, web console, benchmarks and test tools."""

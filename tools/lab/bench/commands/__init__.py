"""The commands of `corfu bench`, each imported on first use."""

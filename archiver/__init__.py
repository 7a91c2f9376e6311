"""The archiver: copies the closed log into files, serves them, and applies stream policies."""

"""The copies of archive files, and their transfer between archivers."""

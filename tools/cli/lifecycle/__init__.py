"""Commands for trims, retention, the archive and backups."""

"""Queries and admin actions that the commands and the console share."""

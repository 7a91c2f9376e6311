"""The formatting of values for people, and the older names of commands and options."""

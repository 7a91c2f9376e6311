"""Commands for streams, tables, groups, queues and mirrors."""

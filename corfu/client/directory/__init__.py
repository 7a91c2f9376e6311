"""A client's requests to the directory: streams, tables, keys and tenants."""

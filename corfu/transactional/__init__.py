"""Tables, transactions and conditional appends, for a cluster and for the embedded log."""

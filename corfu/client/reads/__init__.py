"""The client's reads.

`read`, `follow` and `filtered` merge the chains, each of which is read by `chain_reader`.
`read_ahead` sizes a scan's requests, and `cache` keeps the parts of large appends.
"""

"""Model checker: a breadth-first search of all schedules of a small cluster of production cores.

`machine` runs one node's core, and `explorer` searches the product of all nodes and the network.
Each model, such as `paxos` or `chain`, defines the nodes and the invariants.
"""

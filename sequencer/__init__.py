"""The sequencer server: Multi-Paxos, the replicated configuration, and token granting.

Its layers, each of which imports only earlier ones: `settings` and `events`, `state`, `paxos`,
`units`, `handlers`, `replica`, `leader`, and finally `process` and `server`.
"""

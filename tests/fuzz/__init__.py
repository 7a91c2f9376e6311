"""Fuzzers: mutated datagrams for the real receive paths, and coverage-guided decoder targets."""

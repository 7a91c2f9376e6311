"""Pulsar's subscriptions: their stored state, and the dispatch of messages to consumers."""

"""Collects, combines and prints benchmark statistics."""

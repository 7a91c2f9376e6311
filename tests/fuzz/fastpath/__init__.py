"""Targets of `cargo fuzz`: Python must find the same fields in whatever a Rust parser accepts."""

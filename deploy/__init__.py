"""Deployment files for servers: systemd units, kernel settings and container manifests."""

"""The protocol-independent part of the gateways: access, quotas, membership and reading."""

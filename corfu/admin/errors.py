"""The error of admin operations."""

from corfu.errors import CorfuError


class AdminError(CorfuError):
    """The cluster has refused an admin request, or lacks what the request names."""

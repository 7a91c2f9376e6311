"""The public import path of `GuardedStream`."""

from corfu.transactional.guarded import GuardedStream

__all__ = ["GuardedStream"]

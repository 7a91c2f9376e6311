"""Entry point: `python -m storage_units`, installed as `corfu-storage`."""

from __future__ import annotations

import sys

from corfu.runtime.startup import imports_without_gc

with imports_without_gc():
    from .server import main

if __name__ == "__main__":
    sys.exit(main())

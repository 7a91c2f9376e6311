"""Check that a wheel has the fast path, and that it loads in every Python from 3.11 on.

Usage: python check_wheel.py WHEEL. Requires abi3audit on the PATH.
"""

from __future__ import annotations

import json
import subprocess
import sys

ALLOWED = {"PyObject_Vectorcall": "3.12"}
"""Functions that joined the stable ABI after 3.11, with the version in which they did.

CPython 3.11 exports `PyObject_Vectorcall` with the same signature, so every supported version has
it. The alternatives in the stable ABI of 3.11 allocate memory for the arguments of each call.
"""


def problems(wheel: str) -> list[str]:
    """Return what is wrong with the wheel."""
    # abi3audit exits with 1 even for the allowed functions, so only its report counts.
    audit = subprocess.run(["abi3audit", "--report", wheel], capture_output=True, check=False)  # noqa: S603, S607
    if not audit.stdout:
        return [f"abi3audit failed: {audit.stderr.decode()}"]
    modules = [
        module["result"]
        for spec in json.loads(audit.stdout)["specs"].values()
        for module in spec["wheel"]
    ]
    found = [] if modules else ["it has no compiled module"]
    for module in modules:
        found += [f"{name} is not in the stable ABI" for name in module["non_abi3_symbols"]]
        found += [
            f"{name} is in the stable ABI only from Python {since}"
            for name, since in module["future_abi3_objects"].items()
            if ALLOWED.get(name) != since
        ]
    return found


if __name__ == "__main__":
    if wrong := problems(sys.argv[1]):
        sys.exit(f"{sys.argv[1]}: {'; '.join(wrong)}")

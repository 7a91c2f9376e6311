"""The build settings that must be computed. All others are in pyproject.toml."""

import os
import sys
import sysconfig
from pathlib import Path

from setuptools import setup
from setuptools_rust import RustExtension
from versioning import project_version  # in deploy/packaging, the build backend's folder

# Unless it is required, a failure to compile the fast path leaves a package that works without it.
required = os.environ.get("CORFU_REQUIRE_FAST_PATH") == "1"
fast_path = RustExtension(
    "corfu.fastpath._native", "corfu/fastpath/Cargo.toml", optional=not required, debug=False
)

# The fast path relies on the GIL, and on a stable ABI that free-threaded Python does not have.
has_gil = not sysconfig.get_config_var("Py_GIL_DISABLED")
if required and not has_gil:
    sys.exit(
        "CORFU_REQUIRE_FAST_PATH is 1, but the fast path does not support free-threaded Python: "
        "use the default build of Python, or install without this variable"
    )

setup(
    version=project_version(Path(__file__).parent),
    # The fast path uses system calls that only Linux has, such as recvmmsg.
    rust_extensions=[fast_path] if (sys.platform == "linux" and has_gil) or required else [],
    # With the stable ABI, one wheel serves the default builds of Python 3.11 and later.
    options={"bdist_wheel": {"py_limited_api": "cp311"}} if has_gil else {},
)

"""The build settings that must be computed. All others are in pyproject.toml."""

import os
import sys
from pathlib import Path

from setuptools import setup
from setuptools_rust import RustExtension
from versioning import project_version  # in deploy/packaging, the build backend's folder

# Unless it is required, a failure to compile the fast path leaves a package that works without it.
required = os.environ.get("CORFU_REQUIRE_FAST_PATH") == "1"
fast_path = RustExtension(
    "corfu.fastpath._native", "corfu/fastpath/Cargo.toml", optional=not required, debug=False
)

setup(
    version=project_version(Path(__file__).parent),
    # The fast path uses system calls that only Linux has, such as recvmmsg.
    rust_extensions=[fast_path] if sys.platform == "linux" or required else [],
)

"""A small file system for tests that fill a disk."""

import os
import shutil
import subprocess
import sys

import pytest


def mount(mounts, folder, mib):
    """Mount a small file system in memory on a folder, and keep the folder's files."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux, to mount a small file system")
    folder.mkdir(exist_ok=True)
    files = folder.rename(folder.with_name(f"{folder.name}.files"))
    folder.mkdir()
    argv = ["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", str(folder)]
    if (mounted := subprocess.run(argv, capture_output=True, text=True, check=False)).returncode:
        pytest.skip(f"no file system in memory: {mounted.stderr.strip()}")
    mounts.callback(subprocess.run, ["umount", "--lazy", str(folder)], check=True)
    shutil.copytree(files, folder, dirs_exist_ok=True)
    shutil.rmtree(files)

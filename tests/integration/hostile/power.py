"""Mounts and controls a file system on which a test can simulate power cuts."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from corfu.tools.cli.local.processes import terminate_with_parent
from tests.integration.running import DEADLINE_S, ROOT


class Power:
    """Controls the simulated disk that holds all folders below `mount`."""

    def __init__(self, mount: Path, process: subprocess.Popen[bytes]) -> None:
        self.mount = mount
        self.lost: Counter[str] = Counter()
        """Sectors and folder operations lost in all power cuts so far."""
        self.met = 0
        """Number of power cuts that found unsynced data."""
        self._process = process

    def settle(self) -> None:
        """Make everything durable."""
        self._tell({"settle": True})

    def cut(self, folders: Sequence[Path], seed: int | None) -> None:
        """Cut the power of several data folders at once, until `restore`.

        Args:
            folders: The folders that lose power. The caller must then kill their processes.
            seed: Selects which unsynced data is lost; None loses all of it.
        """
        paths = [str(folder.relative_to(self.mount)) for folder in folders]
        lost = self._tell({"cut": paths, "seed": seed})
        self.met += any(lost.values())
        self.lost += Counter(lost)

    def restore(self) -> None:
        """Restore power to all folders."""
        self._tell({"power": True})

    def _tell(self, request: dict[str, object]) -> dict[str, int]:
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps(request).encode() + b"\n")
        process.stdin.flush()
        assert select.select((process.stdout,), (), (), DEADLINE_S)[0], "the disk does not answer"
        answer = process.stdout.readline()
        assert answer, "the disk has ended"
        told: dict[str, int] = json.loads(answer)
        return told


@contextlib.contextmanager
def power(folder: Path, *, lies: bool = False) -> Iterator[Power]:
    """Mount a disk below `folder`, or skip the test if that is not possible.

    Args:
        folder: Holds the mount point and the backing files.
        lies: Acknowledge syncs without making anything durable.
    """
    _require_fuse()
    mount, contents = folder / "disk", folder / "contents"
    mount.mkdir(parents=True)
    contents.mkdir()
    with (folder / "disk.log").open("wb") as log:
        process = subprocess.Popen(
            [
                *(sys.executable, "-m", "tests.integration.hostile.power_mount"),
                *(str(mount), str(contents), *(("lies",) if lies else ())),
            ],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
            preexec_fn=terminate_with_parent(),
        )
    try:
        give_up = time.monotonic() + DEADLINE_S
        while not os.path.ismount(mount):
            if process.poll() is not None:
                said = (folder / "disk.log").read_text()
                if "not permitted" in said:
                    pytest.skip(f"needs the right to mount: {said.strip()}")
                raise AssertionError(said)
            assert time.monotonic() < give_up, "not mounted"
            time.sleep(0.02)
        yield Power(mount, process)
    finally:
        _unmount(mount, process)
        shutil.rmtree(contents, ignore_errors=True)


def _unmount(mount: Path, process: subprocess.Popen[bytes]) -> None:
    """Stop the process, which unmounts, and force the unmount if it was killed."""
    process.terminate()
    try:
        process.communicate(timeout=DEADLINE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
    listed = Path("/proc/self/mounts").read_text()
    if f" {mount} " in listed:
        subprocess.run(["umount", "--lazy", str(mount)], check=True)


def _require_fuse() -> None:
    if sys.platform != "linux" or not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("needs /dev/fuse, readable and writable, to cut the power of a disk")
    if os.geteuid() != 0 and shutil.which("fusermount3") is None:
        pytest.skip("needs root or fusermount3, to mount a disk: install fuse3")
    try:
        import mfusepy  # noqa: F401
    except ImportError:
        pytest.skip("needs mfusepy, to make a disk: pip install -e '.[all]'")
    except OSError as error:
        pytest.skip(f"needs libfuse, to make a disk: install fuse3 ({error})")

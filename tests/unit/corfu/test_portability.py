"""The fallbacks for macOS and the error on Windows, with those systems' interfaces imitated."""

import errno
import fcntl
import os
import runpy
import sys
from importlib.metadata import version

import pytest

import corfu
from corfu.runtime import fast_path_notice, portability

F_FULLFSYNC = 51


@pytest.fixture
def syncs(monkeypatch):
    """Imitate the sync calls of macOS. Return the calls made, and the errors to raise."""
    calls, errors = [], []

    def control(descriptor, command):
        calls.append((command, descriptor))
        if errors:
            raise OSError(errors[0], os.strerror(errors[0]))

    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append(("fsync", descriptor)))
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    return calls, errors


@pytest.mark.parametrize("sync", [portability.sync_data, portability.sync_file])
def test_sync_flushes_the_drive_and_falls_back_only_if_that_is_unsupported(syncs, sync):
    calls, errors = syncs
    sync(7)
    errors[:] = [errno.EIO]
    with pytest.raises(OSError, match="Input/output error"):
        sync(8)
    errors[:] = [errno.ENOTSUP]
    sync(9)
    assert calls == [(F_FULLFSYNC, 7), (F_FULLFSYNC, 8), (F_FULLFSYNC, 9), ("fsync", 9)]


def test_boot_id_is_stable():
    assert portability.read_boot_id() == portability.read_boot_id()


def test_boot_id_on_macos_is_the_output_of_sysctl(monkeypatch):
    monkeypatch.setattr(portability, "is_linux", lambda: False)
    monkeypatch.setattr(portability, "_MACOS_BOOT_ID", ("echo", "5A1E-77"))
    assert portability.read_boot_id() == "5A1E-77"


@pytest.mark.parametrize("command", ["false", "/no/such/sysctl"])
def test_unknown_boot_id_never_equals_an_earlier_one(monkeypatch, command):
    monkeypatch.setattr(portability, "is_linux", lambda: False)
    monkeypatch.setattr(portability, "_MACOS_BOOT_ID", (command,))
    assert len({"", portability.read_boot_id(), portability.read_boot_id()}) == 3


def test_import_on_windows_names_the_alternatives(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(ImportError, match="not on Windows: install it in WSL 2"):
            runpy.run_path(corfu.__file__)


def test_version_attribute_is_that_of_the_installed_package():
    assert corfu.__version__ == version("corfu-log")


@pytest.mark.parametrize(
    ("module", "setting", "count"), [(None, "", 1), (None, "off", 0), (object(), "", 0)]
)
def test_missing_fast_path_is_reported_unless_it_is_disabled(monkeypatch, module, setting, count):
    monkeypatch.setattr(fast_path_notice, "native", lambda: module)
    monkeypatch.setenv("CORFU_FAST_PATH", setting)
    lines = []
    fast_path_notice.warn_if_fast_path_is_missing(lines.append)
    assert len(lines) == count

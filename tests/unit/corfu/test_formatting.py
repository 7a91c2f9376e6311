"""Formatting a data folder never removes files that another process has created."""

from __future__ import annotations

import errno

import pytest

from corfu.runtime.serving import formatting, locked


class InUseError(Exception):
    pass


def test_format_that_fails_leaves_nothing(tmp_path):
    def make():
        with formatting(tmp_path, InUseError()):
            (tmp_path / "begun").write_text("")
            raise OSError(errno.ENOSPC, "full")

    with pytest.raises(OSError, match="full"):
        make()
    assert list(tmp_path.iterdir()) == []


def test_format_of_a_folder_that_another_process_has_is_refused(tmp_path):
    with locked(tmp_path, InUseError()):
        (tmp_path / "vote").write_text("")
        with pytest.raises(InUseError), formatting(tmp_path, InUseError()):
            pass
    assert (tmp_path / "vote").exists()


def test_format_of_a_folder_that_was_formatted_meanwhile_is_refused(tmp_path):
    (tmp_path / "vote").write_text("")
    with pytest.raises(InUseError), formatting(tmp_path, InUseError()):
        pass
    assert (tmp_path / "vote").exists()

"""Stored backups restore."""

import pytest

from tests.integration.releases import RELEASED, unpacked
from tests.integration.running import free_shape, output_of, run_dev

pytestmark = [pytest.mark.processes, pytest.mark.more]


def lines_after_restore(folder, backup, script, *options):
    line = *free_shape(), "--restore", backup, *options, "--", "sh", "-ec", script
    return run_dev(folder, *line).splitlines()


def test_stored_backup_is_restored(tmp_path):
    script = "corfu read --stream a && corfu read --stream a --group g -n 4"
    lines = lines_after_restore(tmp_path / "log", RELEASED / "8cd8fd4", script, "--require-keys")
    assert lines == [*"123456", *"3456"]


def test_stored_backup_with_lists_restores(tmp_path):
    backup = unpacked("47c153d2", tmp_path) / "backup"
    output_of(None, "backup", "verify", backup)
    lines = lines_after_restore(tmp_path / "restored", backup, "corfu read")
    assert lines[-30:] == [str(number) for number in range(1, 31)]

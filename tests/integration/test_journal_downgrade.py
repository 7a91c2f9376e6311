"""An earlier release and this one on a folder whose journal has compact state records."""

import subprocess
import sys

import pytest

from corfu.journal.format import VERSION_NAME
from tests.integration.releases import old_environment, unpacked

pytestmark = [pytest.mark.processes, pytest.mark.more]

READ_AND_APPEND = """
import sys, corfu.sync
with corfu.sync.local(sys.argv[1], file_bytes=4 << 20) as log:
    found = [int(record.data) for record in log.scan()]
    assert found == list(range(len(found)))
    log.append(b"%d" % len(found))
    print(len(found))
"""


def test_old_release_refuses_the_folder_until_a_clean_shutdown(tmp_path):
    """The stored log has 600 records in files of 8 KiB, and its process was killed."""
    folder = unpacked("b0279785", tmp_path) / "local"
    old = old_environment("8c6af613", tmp_path / "old") | {"CORFU_LANE": "off"}

    def run(env):
        argv = sys.executable, "-c", READ_AND_APPEND, folder
        return subprocess.run(argv, env=env, capture_output=True, text=True, check=False)

    assert f"{VERSION_NAME}: format version 2, known is 1" in run(old).stderr
    for count, env in enumerate((None, old, None), 600):
        done = run(env)
        assert done.stdout == f"{count}\n", done.stderr

"""The cached process id, against the system's."""

from __future__ import annotations

import os

from corfu.runtime.program import process_id


def test_process_id_in_a_forked_child_is_its_own() -> None:
    assert process_id() == os.getpid()
    child = os.fork()
    if not child:
        # No pytest here: the child exits at once and reports through its exit status.
        os._exit(0 if process_id() == os.getpid() else 1)
    assert os.waitpid(child, 0)[1] == 0

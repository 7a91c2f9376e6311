"""Loading the `corfu` command: its imports, Ctrl-C, and the garbage collector."""

import os
import subprocess
import sys

import pytest

INTERRUPTING = """
import os, signal, sys
class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Finder())
sys.argv = ["corfu", "tail", "--cluster", "127.0.0.1:9", "--timeout", "0.1"]
from corfu.tools.__main__ import main
main()
"""


@pytest.mark.more
@pytest.mark.parametrize(
    "module",
    [
        "click",
        "corfu.tools.cli.common.failure",
        "corfu.tools.cli.data.records",
        "corfu.client.connecting",
    ],
)
def test_interrupt_while_a_module_is_imported_ends_it_in_silence(module: str) -> None:
    script = INTERRUPTING.format(module=module)
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=60, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (130, b"", b"")


IN_FINALIZER = """
import sys
from corfu.tools.cli.main import cli
class Finalized:
    def __del__(self):
        raise {error}
cli.callback = lambda: bool(Finalized())
sys.argv = ["corfu", "tail", "--cluster", "127.0.0.1:9", "--timeout", "{timeout_s}"]
from corfu.tools.__main__ import main
main()
"""


@pytest.mark.more
def test_interrupt_that_a_finalizer_discards_still_ends_it_in_silence() -> None:
    script = IN_FINALIZER.format(error="KeyboardInterrupt", timeout_s=600)
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=60, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (130, b"", b"")


@pytest.mark.more
def test_other_errors_of_finalizers_are_still_printed() -> None:
    script = IN_FINALIZER.format(error="LookupError", timeout_s=0.1)
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=60, check=False
    )
    assert result.returncode == 3, "no replica answers"
    assert b"LookupError" in result.stderr


@pytest.mark.more
def test_ignored_interrupts_stay_ignored_while_it_loads() -> None:
    script = "import signal\nsignal.signal(signal.SIGINT, signal.SIG_IGN)\n"
    script += INTERRUPTING.format(module="click")
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=60, check=False
    )
    assert result.returncode == 3, "no replica answers"
    assert result.stderr.startswith(b"corfu: ")


def test_garbage_collector_runs_again_after_loading_but_skips_the_modules() -> None:
    script = "import gc, corfu.tools.__main__ as m; n = gc.get_freeze_count(); m.load(); "
    script += "print(gc.isenabled(), gc.get_freeze_count() > n)"
    assert subprocess.check_output([sys.executable, "-c", script], timeout=60) == b"True True\n"


LISTING_IMPORTS = """
import atexit, sys
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
from corfu.tools.__main__ import main
main()
"""
HELP_MODULES = """
errors text text.commands text.escaping types version
runtime runtime.startup runtime.standard_streams tools
tools.cli tools.cli.main tools.cli.command_list tools.cli.common
tools.cli.common.failure tools.__main__
"""
COMPLETION = {"_CORFU_COMPLETE": "zsh_complete", "COMP_WORDS": "corfu ", "COMP_CWORD": "1"}


@pytest.mark.more
@pytest.mark.parametrize("variables", [{}, COMPLETION], ids=["help", "completion"])
def test_list_of_commands_imports_no_command_and_no_client(variables) -> None:
    result = subprocess.run(
        [sys.executable, "-c", LISTING_IMPORTS, "--help"],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert "Print records in log order" in result.stdout
    assert ("Usage:" in result.stdout) == (not variables)
    modules = set(result.stderr.split())
    own = {each.removeprefix("corfu.") for each in modules if each.startswith("corfu.")}
    assert own <= set(HELP_MODULES.split())
    assert not modules & {"asyncio", "msgspec", "rich", "importlib.metadata"}

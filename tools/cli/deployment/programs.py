"""Runs ssh, kubectl and corfu for the platforms."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from typing import NamedTuple

from corfu.tools.cli.common.failure import CommandError, Status

from .rolling_restart import Output

_ERROR_LINES = 3
_GRACE_S = 60
"""Added to a time limit, so that a program with the same limit can report its own error."""


class Access(NamedTuple):
    """The time limit of each program, and how commands are run on a machine."""

    limit_s: int = 0
    ssh: Sequence[str] = ()
    sudo: bool = False


def run_program(argv: Sequence[str], limit_s: float, stdin: bytes = b"") -> Output:
    """Run a program. Raises CommandError if it cannot be started, or does not end in time."""
    try:
        done = subprocess.run(  # noqa: S603 - no shell
            argv, input=stdin, capture_output=True, timeout=limit_s + _GRACE_S, check=False
        )
    except OSError as error:
        raise CommandError(f"cannot run {argv[0]}: {error.strerror}", Status.LOCAL) from error
    except subprocess.TimeoutExpired as error:
        text = f"{argv[0]} did not finish within {error.timeout:.0f} s"
        raise CommandError(text, Status.UNKNOWN) from error
    errors = done.stderr.decode(errors="replace").strip().splitlines()[-_ERROR_LINES:]
    return Output(done.returncode, done.stdout.decode(errors="replace"), " ".join(errors))


def checked(done: Output, action: str) -> str:
    """Return a program's stdout. Raises CommandError if the program has failed."""
    if done.status:
        reason = done.error or f"exit status {done.status}"
        raise CommandError(f"cannot {action}: {reason}", Status.NO)
    return done.text

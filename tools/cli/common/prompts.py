"""Terminal prompts that confirm irreversible actions."""

from __future__ import annotations

import sys

import click

from .failure import CommandError, Status


def on_terminal() -> bool:
    """Return True if stdin and stderr are terminals, so that a user can answer a prompt."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def prompt(question: str) -> str:
    """Prompt on stderr and return the input, or "" if it is empty or at end of file."""
    try:
        return str(click.prompt(question, err=True, default="", show_default=False))
    except click.Abort as aborted:
        if isinstance(aborted.__context__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        return ""


def confirm_or_fail(question: str, consequence: str) -> None:
    """Ask a yes-or-no question. Unless the answer is yes, raise CommandError with `consequence`."""
    if prompt(f"{question} [y/N]").lower() not in ("y", "yes"):
        raise CommandError(f"not confirmed: {consequence}", Status.NO)

"""Terminal prompts that confirm irreversible actions."""

from __future__ import annotations

import sys

import click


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

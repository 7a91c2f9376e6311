"""Terminal prompts that confirm irreversible actions."""

from __future__ import annotations

import sys

import click


def on_terminal() -> bool:
    """Tell whether somebody is there to read a question and to answer it."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def prompt(question: str) -> str:
    """Ask on stderr; return what was typed, "" if nothing was or the input has ended."""
    try:
        return str(click.prompt(question, err=True, default="", show_default=False))
    except click.Abort as aborted:
        if isinstance(aborted.__context__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        return ""

"""Shell commands that messages advise, with arguments that users have chosen."""

from __future__ import annotations

import shlex


def command_text(command: str, *arguments: str, options: str = "") -> str:
    """Return a command in which neither a shell nor the program reads an argument as syntax.

    `command` and `options` are used as they are. A name such as `--force` is valid for a stream,
    group or key, so it follows `--`, which ends the options.
    """
    if any(each.startswith("-") for each in arguments):
        parts = command, options, "--", shlex.join(arguments)
    else:
        parts = command, shlex.join(arguments), options, ""
    return " ".join(filter(None, parts))

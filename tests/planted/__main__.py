"""Entry point of `python -m tests.planted`; the command is in `cli`."""

from .cli import main

main(prog_name="python -m tests.planted")

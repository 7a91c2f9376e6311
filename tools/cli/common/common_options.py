"""The options that most commands have, as one value with which a command connects and reports."""

from __future__ import annotations

import functools
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any

import click

import corfu
from corfu.client.revisions import planning

from .options import STATUS_TIMEOUT_S, TIMEOUT_S, cluster_option, output_option, timeout_option
from .prompts import on_terminal
from .runner import Result, run

if TYPE_CHECKING:
    from corfu.client.log_client import LogClient


@dataclass(frozen=True, slots=True)
class CommonOptions:
    """The values of the common options. An option that a command lacks has its default."""

    cluster: str
    timeout: float = TIMEOUT_S
    output: str = "text"
    dry_run: bool = False
    yes: bool = False
    dictionaries: tuple[bytes, ...] = ()
    is_repair: bool = False
    """Whether the command reads no records, and may be needed to finish a restore's erasures."""

    @property
    def as_json(self) -> bool:
        """Whether standard output gets JSON and nothing else."""
        return self.output == "json"

    @property
    def status_timeout_s(self) -> float:
        """The longest wait for a replica's status."""
        return min(self.timeout, STATUS_TIMEOUT_S)

    @property
    def must_confirm(self) -> bool:
        """Whether the user is asked before an irreversible change."""
        return not (self.dry_run or self.yes) and on_terminal()

    def run(self, work: Callable[[LogClient], Awaitable[Result]]) -> Result:
        """Open the log, and return the result of `work`."""

        async def connected() -> Result:
            settings = corfu.ClientSettings(waits_for_erasures=not self.is_repair)
            async with corfu.connect(
                self.cluster, timeout=self.timeout, dictionary=self.dictionaries, settings=settings
            ) as log:
                return await work(log)

        return run(connected())

    def report(self, result: object, text: str) -> None:
        """Print `result` as JSON, or else `text`."""
        click.echo(json.dumps(result) if self.as_json else text)


def common_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--cluster`, `--key`, `--timeout` and `-o`, passed as `opts: CommonOptions`.

    `opts` also takes `--dry-run`, `--yes` and `--dictionary`, if the command has them.
    """

    @functools.wraps(command)
    def collect(**given: Any) -> None:
        names = [each.name for each in fields(CommonOptions) if each.name in given]
        opts = CommonOptions(**{name: given.pop(name) for name in names})
        if "dry_run" in names or "yes" in names:
            # What the command shows and asks is based on the state at its first request.
            with planning({}):
                command(opts=opts, **given)
        else:
            command(opts=opts, **given)

    return cluster_option(timeout_option(output_option(collect)))


dry_run_option = click.option("--dry-run", is_flag=True, help="Print the plan without applying it.")
yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def repairing(command: Callable[..., None]) -> Callable[..., None]:
    """Below `common_options`, let a command connect while the cluster admits no other clients."""

    @functools.wraps(command)
    def exempt(*, opts: CommonOptions, **given: Any) -> None:
        command(opts=replace(opts, is_repair=True), **given)

    return exempt


def change_options(command: Callable[..., None]) -> Callable[..., None]:
    """Like `common_options`, with `--dry-run` and `--yes`."""
    return dry_run_option(yes_option(common_options(command)))

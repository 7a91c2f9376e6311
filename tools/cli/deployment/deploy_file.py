"""Reads a cluster file, and validates it for a platform."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from corfu.errors import UsageError
from corfu.runtime.small_files import read_small_file
from corfu.tools.cli.common.failure import CommandError, Status

from .deploy_archive import with_new_defaults
from .deploy_hosts import check_hosts
from .deploy_kubernetes import pods
from .deploy_machines import check_for_systemd
from .deploy_plan import ClusterPlan, Placement, parse_plan, place
from .deploy_toml import FILE_BYTES_MAX, PlanError, decode_text, line_of

PLATFORMS = ("systemd", "compose", "kubernetes")

platform_option = partial(
    click.option,
    "--platform",
    "how",
    type=click.Choice(PLATFORMS),
    default=PLATFORMS[0],
    show_default=True,
)
"""Decorator for `--platform`. The command receives it as `how`."""


def load_cluster_file(
    file: Path,
    how: str,
    name: str,
    add_defaults: Callable[[ClusterPlan], ClusterPlan] = with_new_defaults,
) -> tuple[ClusterPlan, Placement]:
    """Read a cluster file and place its servers. Raises CommandError, naming the invalid line."""
    text = ""
    try:
        text = decode_text(read_small_file(file, FILE_BYTES_MAX))
        plan = parse_plan(text, add_defaults)
        if how == "kubernetes":
            return plan, pods(plan, name)
        check_hosts(plan.hosts_with("is_used"), ipv6=plan.ipv6)
        if how == "systemd":
            check_for_systemd(plan)
        return plan, place(plan)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}", Status.LOCAL) from error
    except PlanError as error:
        line = error.line or line_of(text, error.path)
        where = f"{file}, line {line}" if line else file
        raise CommandError(f"{where}: {error}", Status.USAGE) from error
    except UsageError as error:
        raise CommandError(f"{file}: {error}", Status.USAGE) from error

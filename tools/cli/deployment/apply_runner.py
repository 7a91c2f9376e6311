"""The execution of the steps of `corfu deploy apply`. All I/O is behind `Deployment`."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.health.gateways import SAME_LISTENERS_REMEDY
from corfu.health.summary import percent
from corfu.messages import LAST_ID_COUNTERS
from corfu.text.display import duration_text
from corfu.tools.cli.common.failure import CommandError, Status

from .apply_inventory import INVENTORY_VERSION, Inventory, Phase, Server, with_joined
from .apply_plan import (
    Action,
    Step,
    check_access,
    check_archive,
    check_fixed_settings,
    next_step,
    plan_steps,
    servers_after,
)
from .apply_services import add_services, remove_services, wait_for_services
from .apply_status import ClusterStatus
from .deploy_plan import ClusterPlan, Placement
from .deploy_restore import RestoreSource
from .rolling_restart import Platform, RollingRestart, Service, in_restart_order

_POLL_S = 0.5
_POLL_S_MAX = 5.0
_REFUSAL_S = 30
"""How long a refused command is repeated. A released unit is a spare only after some seconds."""
_PROGRESS_S = 5


class Deployment(Platform, Protocol):
    """The files and the servers of a cluster on one platform.

    It is made from a `ClusterPlan`, the deployment's folder and an `Access`, and raises UsageError
    if the platform cannot run that plan. A method raises CommandError if it fails.
    """

    plan: ClusterPlan
    placement: Placement
    """The servers that the plan gives a new cluster."""
    name: str
    """The value of `--platform`."""
    applied: Inventory | None
    """The inventory from which `install` generates the files with another image."""

    @property
    def restarted_roles(self) -> Sequence[str]:
        """The roles that keep an old cluster string, even across a crash, until restarted."""

    def fixed_settings(self) -> dict[str, object]:
        """Return the plan's settings that the platform cannot change later."""

    def with_first_servers(self, inventory: Inventory) -> Inventory:
        """Add the servers of a new cluster."""

    def create(self, inventory: Inventory, source: RestoreSource | None) -> None:
        """Write the files of a new cluster."""

    def write(self, inventory: Inventory, cluster: str) -> None:
        """Generate all files again. This starts and stops no server."""

    def import_older(self, stored: Inventory | None) -> Inventory:
        """Return the inventory of a folder of release 0.6, given the one that it may have."""

    def check_older_files(self, inventory: Inventory) -> None:
        """Raise UsageError if an operator has edited the files of release 0.6."""

    def images(self) -> set[str]:
        """Return the container images of the servers that `assign` has found."""

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """Mark the leaving servers and add the new ones. This changes no file and no server.

        Raises:
            UsageError: A change cannot be applied, or a new server lacks a key or a certificate.
        """

    def deliver(self, inventory: Inventory, servers: Sequence[Server], cluster: str) -> None:
        """Write the files of some servers, and start the new ones. This may be repeated."""

    def stop(self, inventory: Inventory, servers: Sequence[Server]) -> None:
        """Stop some servers permanently, and keep their data. This may be repeated."""

    def service_of(self, server: Server) -> Service:
        """Return the service that runs a server."""


class Applier:
    """Applies a cluster file, and chooses each step from a new status of the cluster."""

    def __init__(
        self,
        deployment: Deployment,
        inventory: Inventory,
        rolling: RollingRestart,
        save: Callable[[Inventory], None],
    ) -> None:
        """Query the cluster, and assign the servers. Raises UsageError for a refused change.

        `rolling` also provides the clock, the time limit and the progress report.
        """
        self._plan = plan = deployment.plan
        fixed = deployment.fixed_settings()
        for name, value in inventory.fixed.items():
            if fixed.get(name, value) != value:
                raise UsageError(f"{name} cannot be changed: set {name} = {json.dumps(value)}")
        self._deployment = deployment
        self._rolling = rolling
        self._save = save
        self.inventory = inventory
        self._stored_names = {each.name for each in inventory.servers}
        self._connect([each.address for each in inventory.servers if each.role == "sequencer"])
        self.status = self._query()
        self._await_leader()
        check_fixed_settings(plan, self.status)
        self.inventory = deployment.assign(self.inventory, self.status)
        check_access(plan, self.inventory.servers, self.status)
        check_archive(plan, self.inventory.servers, self.status)
        if (images := deployment.images()) and plan.image not in images:
            raise UsageError(
                f'image cannot be changed by this command: set image = "{min(images)}", or first '
                "run corfu deploy restart --image"
            )
        if inventory.version < INVENTORY_VERSION:
            deployment.check_older_files(self.inventory)
        self.inventory = replace(
            self.inventory, fixed=fixed, plan_digest=plan.digest, version=INVENTORY_VERSION
        )

    def steps(self) -> list[Step]:
        """Return the predicted remaining steps."""
        restarted = self._deployment.restarted_roles
        return plan_steps(self._plan, self.inventory.servers, self.status, restarted)

    def run(self) -> list[Step]:
        """Carry out steps until the cluster matches the file. Return them, except the waits.

        Raises:
            CommandError: A step has failed, or has made no progress within the time limit.
        """
        rolling = self._rolling
        self._reserve_ids()
        self._save(self.inventory)
        done: list[Step] = []
        state = ""
        since = reported_at = rolling.now()
        while (step := next_step(self._plan, self.inventory.servers, self.status)) is not None:
            is_repeated = state == (state := f"{step} {self.status.rebuilds}")
            if not is_repeated:
                since = rolling.now()
            waited_s = rolling.now() - since
            # A goal may take hours without visible progress, such as the scrub for fewer copies.
            awaits_goal = (
                step.action is Action.WAIT and self.status.is_complete and self.status.goals
            )
            if waited_s >= rolling.wait_s and not awaits_goal:
                text = f"stopped after {duration_text(rolling.wait_s)} without progress: {step}"
                raise CommandError(text, Status.NO)
            if step.action is Action.WAIT:
                if rolling.now() - reported_at >= max(_PROGRESS_S, waited_s / 2):
                    reported_at = rolling.now()
                    rolling.report(f"  {step}{_progress_text(self.status)}")
            else:
                if not done or str(done[-1]) != str(step):
                    total = len(done) + sum(e.action is not Action.WAIT for e in self.steps())
                    done.append(step)
                    rolling.report(f"[{len(done)}/{total}] {step}")
                self._take(step, may_retry=waited_s < min(_REFUSAL_S, rolling.wait_s / 2))
                reported_at = rolling.now()
            if is_repeated or step.action is Action.WAIT:
                rolling.sleep(min(_POLL_S + waited_s / 10, _POLL_S_MAX))
            before = self.inventory
            self.status = rolling.wait(self._query)
            if self.inventory != before:
                self._save(self.inventory)
        self._deployment.write(self.inventory, self.inventory.cluster)
        wait_for_services(rolling)
        if exposures := rolling.exposures():
            text = f"the file is applied, but the cluster is degraded: {exposures[0]}"
            raise CommandError(text, Status.NO)
        return done

    def _reserve_ids(self) -> None:
        """Reserve the new ids before they are stored, so that a refused run leaves none behind."""
        names = [
            each.name
            for each in self.inventory.servers
            if each.phase is Phase.NEW and each.name not in self._stored_names
            if each.role in LAST_ID_COUNTERS
        ]
        if names and (done := self._deployment.corfu("deploy", "reserve", *names)).status:
            text = f"cannot add {', '.join(names)}: {done.error}. Nothing was changed"
            raise CommandError(text, Status.NO)

    def _await_leader(self) -> None:
        """Wait out a failover, because only a leader reports the keys and the archive."""
        deadline = self._rolling.now() + _REFUSAL_S
        while not self.status.is_complete or self.status.keys is None:
            if self._rolling.now() >= deadline:
                raise CommandError("no replica leads: see corfu status", Status.UNAVAILABLE)
            self._rolling.sleep(_POLL_S)
            self.status = self._query()

    def _take(self, step: Step, *, may_retry: bool) -> None:
        deployment = self._deployment
        servers = servers_after(step, self.inventory.servers, deployment.restarted_roles)
        after = replace(self.inventory, servers=servers)
        if step.drains:
            # The cluster may accept the command even if this process never learns of it.
            self.inventory = after
            self._save(after)
        if step.action is Action.INSTALL:
            if self.status.expects_services:
                add_services(self._rolling, self._plan, self.inventory.servers, step.servers)
            deployment.deliver(self.inventory, step.servers, step.cluster)
            new = (deployment.service_of(each) for each in step.servers if each.phase is Phase.NEW)
            for service in dict.fromkeys(new):
                self._rolling.wait_until_started(service)
        elif step.action is Action.STOP:
            deployment.stop(self.inventory, step.servers)
            remove_services(self._rolling, step.servers)
        elif step.action is Action.RESTART:
            self._restart(step.servers)
        elif not self._submit(step.command, may_retry=may_retry):
            return
        self.inventory = after
        self._save(after)

    def _submit(self, command: Sequence[str], *, may_retry: bool) -> bool:
        """Run a command. Return False if it has failed for a reason that may pass."""
        no_wait = () if tuple(command[:2]) == ("archive", "on") else ("--no-wait",)
        done = self._deployment.corfu(*command, *no_wait)
        if done.status and (done.status == Status.USAGE or not may_retry):
            raise CommandError(f"corfu {' '.join(command)} failed: {done.error}", Status.NO)
        return not done.status

    def _restart(self, servers: Sequence[Server]) -> None:
        listed = {str(each): each for each in self._deployment.services()}
        wanted = {str(self._deployment.service_of(each)) for each in servers}
        for name in sorted(wanted - listed.keys()):
            self._rolling.report(f"warning: found no started service for {name}, so it is skipped")
        services = [each for name, each in listed.items() if name in wanted]
        rolling = self._rolling
        for backup in [each for each in services if each.role == "backup"]:
            # If its URL has changed, the cluster is degraded until the old one is removed.
            self._deployment.restart(backup)
            rolling.wait_until_started(backup)
            remove_services(rolling, [each for each in servers if each.role == "backup"])
            services.remove(backup)
        if any(each.role == "gateway" for each in servers):
            # A Kafka gateway that has changed to or from TLS is on standby until the last one has.
            rolling = dataclasses.replace(
                rolling, ignored=(*rolling.ignored, SAME_LISTENERS_REMEDY)
            )
        rolling.run(in_restart_order(services, self.status.leader), None)

    def _connect(self, replicas: Sequence[str]) -> None:
        self._deployment.cluster = ",".join(dict.fromkeys(replicas))

    def _query(self) -> ClusterStatus:
        status = self._rolling.query(ClusterStatus, "status")
        self.inventory.check_cluster(status)
        servers = with_joined(self.inventory.servers, status)
        self.inventory = replace(self.inventory, servers=servers)
        # A joining replica may be the only member by the next query.
        joining = [e.address for e in servers if e.role == "sequencer" and e.phase is Phase.STARTED]
        self._connect([*(each.address for each in status.replicas), *joining])
        return status


def _progress_text(status: ClusterStatus) -> str:
    if status.goals:
        return f": {status.goals[0].progress}"
    total = sum(each.end - each.start for each in status.rebuilds)
    copied = sum(each.reached - each.start for each in status.rebuilds)
    return f": {percent(copied, total)} % of {total:,} offsets are copied" if total else ""

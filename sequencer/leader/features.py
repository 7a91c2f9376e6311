"""Enabling features: at the start of a term (rule `features-come-first`), and on request.

Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from corfu.cluster.exposure import exposure_problems
from corfu.cluster.features import NEWEST_VERSION, OLDEST_VERSION, ClusterFeature
from corfu.cluster.version_skew import replica_version, skew_text
from corfu.messages import FindingsAre, GetFindings, ServiceKind
from corfu.ports import ask_or_none
from corfu.sequencer.state.directory import OpenDirectory
from corfu.sequencer.state.idle_archive import OpenIdleArchive
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import enabling_command
from corfu.sequencer.state.services import NOT_STARTED, ExpectService, ServiceId
from corfu.version import is_previous_release

from .context import TermContext

_POLL_S = 0.25
"""Interval between the polls of a leader that waits for an old replica."""

_FINDINGS_REPLY_S = 1.0

_Versions = Mapping[str, int | None]
"""The version of each other replica, by its description. A silent one has None."""


async def enable_features(context: TermContext) -> None:
    """Enable the missing initial features, as soon as no running replica is too old for them."""
    handler = context.core.feature_handler
    if not handler.missing:
        return
    versions = await _wait_for_old_replicas(context)
    *commands, last = (_initial_command(context, feature) for feature in handler.missing)
    if _is_new_cluster(context) and not _below(versions, NEWEST_VERSION):
        commands.append(enabling_command(ClusterFeature.RELEASE_0_7))
    await asyncio.gather(*map(context.decide, commands))
    # One feature stays missing until now, so a new cluster serves nothing without the newest one.
    await context.decide(last)
    assert not handler.missing


def _is_new_cluster(context: TermContext) -> bool:
    # No leader creates an epoch before the features are enabled, so a new cluster is recognized
    # after any restart. A restored cluster has offsets, and keeps the mode of its backup.
    state = context.state
    return context.settings.enable_all_features and not (state.active.epoch or state.reserved_until)


def _initial_command(context: TermContext, feature: ClusterFeature) -> OpenDirectory:
    wants_archive = context.settings.idle_archive and _is_new_cluster(context)
    if wants_archive and feature is OpenIdleArchive.feature:
        return OpenIdleArchive(feature.version)
    return enabling_command(feature)


async def expect_first_services(context: TermContext, services: Sequence[ServiceId]) -> None:
    """Add the services of the bootstrap, unless the cluster has had an epoch."""
    is_enabled = context.core.directory.is_enabled(ClusterFeature.RELEASE_0_7)
    if is_enabled and not context.state.active.epoch:
        for each in services:
            await context.decide(ExpectService(each, NOT_STARTED))


async def enable_keys(context: TermContext) -> None:
    """Enable the commands for keys, which also records that keys are in use."""
    if not context.core.directory.is_enabled(ClusterFeature.KEYS):
        await context.decide(enabling_command(ClusterFeature.KEYS))


async def enable_newest_features(context: TermContext) -> None:
    """Enable the features of this release if all servers support them, or record why not."""
    versions = await _versions(context)
    handler = context.core.feature_handler
    archivers = context.core.archive_handler.archivers(context.now())
    old = [f"the archiver at {e.address}" for e in archivers if is_previous_release(e.version)]
    # Such a gateway reports no holds, so retention would pass its later subscriptions.
    pulsar = context.core.services.live(ServiceKind.PULSAR, context.now())
    old += [f"the Pulsar gateway {e.name}" for e in pulsar if is_previous_release(e.version)]
    if old := _below(versions, NEWEST_VERSION) + old:
        handler.upgrade_obstacle = f"first upgrade {' and '.join(old)}"
    elif silent := [name for name, version in versions.items() if version is None]:
        handler.upgrade_obstacle = f"every replica must run: start {' and '.join(silent)}"
    elif problems := await _exposure_problems(context):
        # Afterwards, these processes would be refused at their next start.
        handler.upgrade_obstacle = problems[0]
    else:
        await context.decide(enabling_command(ClusterFeature.RELEASE_0_7))
        context.log(f"an operator has enabled {ClusterFeature.RELEASE_0_7.title}")


async def _exposure_problems(context: TermContext) -> list[str]:
    """Return the problems of the endpoints that any replica lists (rule `closed-by-default`)."""
    paxos, driver = context.core.paxos, context.driver
    others = [paxos.address_of(each) for each in context.state.replicas if each.id != paxos.id]
    replies = await asyncio.gather(
        *(
            ask_or_none(driver, to, GetFindings(driver.new_request()), _FINDINGS_REPLY_S)
            for to in others
        )
    )
    found = [
        each
        for reply in replies
        if isinstance(reply, FindingsAre)
        for each in reply.findings.exposures
    ]
    return exposure_problems([*found, *context.core.exposures.exposed(context.now())])


async def _wait_for_old_replicas(context: TermContext) -> _Versions:
    handler = context.core.feature_handler
    try:
        while old := _below(versions := await _versions(context), OLDEST_VERSION):
            if old != handler.old_replicas:
                context.log(f"ALARM: this leader serves nothing: {skew_text(old)}")
            handler.old_replicas = old
            await context.driver.sleep(_POLL_S)
    finally:
        handler.old_replicas = []
    return versions


def _below(versions: _Versions, least: int) -> list[str]:
    return [name for name, version in versions.items() if version is not None and version < least]


async def _versions(context: TermContext) -> _Versions:
    """Ask the other replicas, including those that are about to join."""
    paxos, state = context.core.paxos, context.state
    addresses = {each.id: each.address for each in joining_replicas(state)}
    addresses |= {each.id: paxos.address_of(each) for each in state.replicas if each.id != paxos.id}
    asks = (replica_version(context.driver, address) for address in addresses.values())
    names = (f"replica {id_} at {address}" for id_, address in addresses.items())
    return dict(zip(names, await asyncio.gather(*asks), strict=True))

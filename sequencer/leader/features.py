"""The first step of a leader's term: enabling the features (rule `features-come-first`).

Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio

from corfu.cluster.version_skew import is_old_replica, skew_text
from corfu.sequencer.state.idle_archive import OpenIdleArchive
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import enabling_command

from .context import TermContext

_POLL_S = 0.25
"""Interval between the polls of a leader that waits for an old replica."""


async def enable_features(context: TermContext) -> None:
    """Enable the missing initial features, as soon as no running replica is too old for them."""
    handler, settings, state = context.core.feature_handler, context.settings, context.state
    if not handler.missing:
        return
    await _wait_for_old_replicas(context)
    # No leader creates an epoch before this function returns, so a new cluster is still recognized
    # after any restart. A restored cluster has offsets, and keeps the mode of its backup.
    is_new = not (state.active.epoch or state.reserved_until)
    has_idle_archive = is_new and settings.idle_archive and settings.enable_all_features
    commands = [
        OpenIdleArchive(feature.version)
        if has_idle_archive and feature is OpenIdleArchive.feature
        else enabling_command(feature)
        for feature in handler.missing
    ]
    await asyncio.gather(*map(context.decide, commands))
    assert not handler.missing


async def _wait_for_old_replicas(context: TermContext) -> None:
    handler = context.core.feature_handler
    try:
        while old := await _old_replicas(context):
            if old != handler.old_replicas:
                context.log(f"ALARM: this leader serves nothing: {skew_text(old)}")
            handler.old_replicas = old
            await context.driver.sleep(_POLL_S)
    finally:
        handler.old_replicas = []


async def _old_replicas(context: TermContext) -> list[str]:
    """Describe the other replicas, including those about to join, that run and are too old."""
    paxos, state = context.core.paxos, context.state
    addresses = {each.id: each.address for each in joining_replicas(state)}
    addresses |= {each.id: paxos.address_of(each) for each in state.replicas if each.id != paxos.id}
    found = await asyncio.gather(*(is_old_replica(context.driver, at) for at in addresses.values()))
    return [
        f"replica {id_} at {address}"
        for (id_, address), is_old in zip(addresses.items(), found, strict=True)
        if is_old
    ]

"""Planted bugs in fan-out writes and relayed appends: offered entries and acknowledgements."""

from __future__ import annotations

from dataclasses import replace

from corfu.client.appends import write
from corfu.client.settings import ClientSettings
from corfu.sequencer.handlers.grants import RelayState
from corfu.sequencer.handlers.relay import RelayHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.handlers import writes
from corfu.storage_units.handlers.selection import Selector
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit

_EAGER_FILLS = sim_options(
    spread_share=1.0,
    network=LOSSY,
    append_gap_s=0.005,
    read_gap_s=0.003,
    # Readers fill the hole of a lost FanOutWrite before it is retransmitted.
    client=ClientSettings(hole_timeout_s=0.01, gap_grace_s=0.0),
)

RELAYED = sim_options(
    clients=5,
    appenders=1,
    spread_share=1.0,
    network=NetworkSettings(loss=0.02, duplicate=0.5, delay_s_max=5e-3),
    seconds=4.0,
    fault_gap_s=NEVER_S,
    append_gap_s=0.005,
    read_gap_s=1.0,
    # Each client's request evicts another client from the token handler's table.
    sequencer=SequencerSettings(clients_max=1),
)

_STALLING = replace(
    RELAYED, spread_share=0.0, blocking_share=1.0, clients=3, appenders=4, seconds=1.5
)

BUGS = (
    Bug(
        name="only-the-last-relay-remembered",
        broken="A leader drops the reply to a relay for which a stalling client still waits.",
        edits=(edit(RelayState, "begin", ("if each < floor", "if planted(each < sequence)")),),
        options=_STALLING,
    ),
    Bug(
        name="forgotten-relay-repeated",
        broken="A leader relays a late duplicate of a request whose reply it has dropped.",
        edits=(
            edit(RelayHandler, "handle", ("relay_state.is_forgotten(request)", "planted(False)")),
        ),
        options=replace(_STALLING, network=NetworkSettings(duplicate=0.5, delay_s_max=0.02)),
    ),
    Bug(
        name="carried-again-by-a-leader-that-forgets",
        broken="A leader does not remember its relayed replies, and relays a retry again.",
        edits=(
            edit(
                RelayHandler,
                "handle",
                ("relay_state.relayed(request)", "planted(None)"),
                (
                    "relay_state.begin(request, message.oldest)",
                    "(relay_state.begin(request, message.oldest) or True)",
                ),
            ),
        ),
        options=RELAYED,
    ),
    Bug(
        name="offered-entry-read",
        broken="A read returns an entry that the client offered and the head has not confirmed.",
        edits=(
            edit(
                Selector,
                "select",
                (
                    "State.DATA if offset in tentative else state_of(offset)",
                    "State.DATA if planted.when(offset in store.tentative) else state_of(offset)",
                ),
            ),
            edit(
                Selector,
                "_entry",
                (
                    "if offset in tentative and offset in store.tentative:",
                    "if offset in store.tentative:",
                ),
            ),
        ),
        options=_EAGER_FILLS,
    ),
    Bug(
        name="offer-taken-for-the-heads-word",
        broken="A unit keeps an offered entry although the head has filled the offset.",
        edits=(edit(WriteHandler, "_store_offer", ("offered=True", "offered=planted(False)")),),
        options=_EAGER_FILLS,
    ),
    Bug(
        name="stored-by-the-head-alone",
        broken="A fan-out write is acknowledged once the head alone has stored it.",
        edits=(
            edit(
                write,
                "fan_out_write",
                ("asyncio.as_completed(asks)", "asyncio.as_completed(asks[: planted(1)])"),
            ),
        ),
        options=sim_options(
            units_per_chain=3,
            spread_share=1.0,
            network=NetworkSettings(loss=0.15),
            seconds=4.0,
            appenders=1,
            # If the head is removed, entries that only it stores and nobody has read are lost.
            kinds=("long_absence",),
            append_gap_s=0.005,
            read_gap_s=5.0,
            sequencer=SequencerSettings(unit_dead_s=0.5, hole_sweep_s=5.0),
        ),
    ),
    Bug(
        name="stored-before-own-fsync",
        broken="A unit sends Stored before its fsync has finished.",
        edits=(
            edit(
                writes,
                "_stored_reply",
                ("Send(client, stored)", "Send(client, stored, ordered=planted(False))"),
            ),
        ),
        options=sim_options(
            spread_share=1.0,
            fault_gap_s=0.12,
            kinds=("power_cut", "power_cut_all"),
            append_gap_s=0.005,
            latency=DiskLatency(sync_s_min=2e-3, sync_s_max=30e-3),
        ),
    ),
)

"""Planted bugs in the Pulsar gateway's fences, appends and producers."""

from __future__ import annotations

from corfu.gateway.pulsar.delivery.stored_queue import StoredQueue
from corfu.gateway.pulsar.handlers.producers import TopicProducers
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.gateway.pulsar.topics.topic_state import TopicState
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import Bug, sim_options
from .planting import edit

_KILLED = {"gateway_kinds": ("gateway_killed",), "pulsar_gateways": 1, "fault_gap_s": 0.5}
_UNLOADED = {"gateway_kinds": ("topic_unloaded",), "pulsar_gateways": 1}
_SLOW = NetworkSettings(delay_s_max=5e-3)


def _bug(name, broken, owner, method, *changes, **options):
    """Return a bug that replaces text in one function. By default, two gateways own each topic."""
    own = {
        "replicas": 1,
        "units_per_chain": 1,
        "clients": 0,
        "soon": True,
        "seconds": 1.0,
        "settle_s": 40.0,
        "pulsar_gateways": 2,
        "pulsar_send_gap_s": 0.05,
        "gateway_kinds": ("second_owner",),
        "gateway_fault_share": 1.0,
    }
    edits = (edit(owner, method, *changes),)
    return Bug(name=name, broken=broken, edits=edits, options=sim_options(**own | options))


def _split_append(prefix):
    """Return a change that stores the rows with this prefix in a second append."""
    return (
        "offset = await self._append_fenced(entry, range_)",
        f"""late = EntryBuilder()
        late.rows = {{k: entry.rows.pop(k) for k in [*entry.rows] if k.startswith({prefix!r})}}
        if not (entry.has_batches or entry.rows):
            entry.rows, late.rows = late.rows, {{}}
        offset = await self._append_fenced(entry, range_)
        if planted.when(bool(late.rows)):
            second = await self._append_fenced(late, range_)
            self._state.on_stored(entry.rows | late.rows, range_, second)
            entry.rows = {{}}""",
    )


BUGS = (
    _bug(
        "topic-without-fence",
        "A topic's appends do not depend on its fence.",
        *(LoadedTopic, "_append_fenced", ("self._reads", "planted({})")),
    ),
    _bug(
        "topic-loaded-before-fence",
        "A new owner reads a topic's state rows before it takes the fence.",
        *(PulsarService, "_load"),
        ("await self._take_fence(name, found)", "planted(Fence(0, catalog.offset))"),
        ("self._confirmed_fence(name, fence.number)", "self._take_fence(name, found)"),
        network=_SLOW,
    ),
    _bug(
        "topic-reloaded-under-old-fence",
        "An owner that closes a topic with an append in flight loads it under the same fence.",
        *(PulsarService, "_take_fence"),
        (
            "return await self._confirmed_fence(name, await self.catalog.take_fence(name, found))",
            """old = vars(self).get(name.stream)
    if not planted.when(old == self.catalog.fence(name.stream)):
        vars(self)[name.stream] = await self.catalog.take_fence(name, found)
    return await self._confirmed_fence(name, vars(self)[name.stream])""",
        ),
        **_UNLOADED | {"gateway_kinds": ("topic_closed",)},
        network=NetworkSettings(loss=0.2),
    ),
    _bug(
        "two-appends-in-flight",
        "A topic begins an append while another is in flight.",
        *(LoadedTopic, "publish"),
        (
            "self._sends.append(send)",
            """if planted.when(self._writer is not None and not self._sends):
            (entry := EntryBuilder()).add_send(send)
            background_task(asyncio.get_running_loop(), self._append(entry))
            return
        self._sends.append(send)""",
        ),
        **_UNLOADED,
        network=_SLOW,
    ),
    _bug(
        "sequence-row-written-separately",
        "A producer's sequence id is stored in the append after its messages.",
        *(LoadedTopic, "_append", _split_append(b"p/")),
        **_KILLED,
    ),
    _bug(
        "cursor-written-separately",
        "A subscription's parked rows are stored in the append after its cursor.",
        *(LoadedTopic, "_append", _split_append(b"P")),
        network=_SLOW,
    ),
    _bug(
        "early-send-receipt",
        "A send is confirmed when it is queued.",
        *(LoadedTopic, "publish"),
        (
            "self._wake()",
            "self._wake(); send.on_stored(-1, planted(-1)); send.on_stored = lambda *_: None",
        ),
    ),
    _bug(
        "early-ack-receipt",
        "An acknowledgement is confirmed before it is stored.",
        *(StoredQueue, "wait_until_stored"),
        ("stored_version < version:", "stored_version < version and planted(False):"),
    ),
    _bug(
        "state-rows-not-rewritten",
        "The range of a topic's state rows moves past rows that were not written again.",
        *(TopicState, "plan", ("list(self.rows)", "planted([])")),
        **_UNLOADED,
        seconds=2.0,
    ),
    _bug(
        "topic-epoch-not-stored",
        "An exclusive producer's topic epoch is kept only in memory.",
        *(TopicProducers, "_take_epoch", ("await self.topic.write_rows", "planted")),
        seconds=2.0,
    ),
)

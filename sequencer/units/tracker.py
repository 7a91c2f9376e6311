"""Liveness tracking of storage units: probes, their replies, and the units' addresses.

No I/O. Every replica probes all units, and followers report their view to the leader in heartbeat
acknowledgements.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.addresses import is_loopback, is_name, is_unspecified
from corfu.cluster.generations import generation_of
from corfu.cluster.layout import Replica, Unit
from corfu.messages import GenerationProbe, Probe, Probed, UnitStatus, UnitView
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Address, Epoch, Incarnation, Offset, ReplicaId, RequestId, UnitId

UnitKey = tuple[UnitId, Incarnation]

_MISSED_MIN = 2
"""Minimum number of consecutive missed probes before a unit may count as dead."""

_BUDGET_SHARE = 0.4
"""Maximum fraction of the failure timeout that one probe may wait for its reply."""

_LATE_MIN = 2
_LATE_TIMES = 2.0
"""Once `_LATE_MIN` units have replied late, the timeout is `_LATE_TIMES` times that delay."""

_LATE_KEPT_S = 60.0
"""How long a late reply keeps extending the failure timeout."""

_STALL_SHOWN_S = 5.0
"""How long after its last late reply a unit is reported as overloaded."""

_SLOW_TIMES = 6.0
"""The timeout for a unit on a silent host, as a multiple of its latency (within bounds)."""

_LATENCY_DECAY = 0.9
"""Factor by which a unit's peak latency decays with each faster reply."""


class ProbeReply(Struct, frozen=True):
    """A unit's latest probe reply, with the times of the probe and of the reply."""

    probed: Probed
    asked_at: float
    heard_at: float


class UnitTracker:
    """This replica's probe results for every unit, and the views reported by other replicas.

    One replica considers a unit dead when it has missed `_MISSED_MIN` consecutive probes and has
    been silent for a timeout:

    - Normally `dead_s`, which leaves time to restart a process.
    - `host_dead_s` if the unit's whole host is silent. This shorter timeout needs a fast network:
      it is at least six times the unit's own latency, and six times the second highest latency of
      all units.
    - `grace_s` if the unit has never replied to this replica, because many units are merely slow to
      come back after a power cut.

    Live units reply late when CPUs or the network are overloaded. Dropping them adds work for their
    replacements, which makes further units late. The timeout therefore grows once two units have
    replied late; a single late unit may have a fault of its own. A crashed process sends no late
    replies, so it is detected as fast as usual.
    """

    def __init__(
        self,
        *,
        dead_s: float,
        grace_s: float,
        host_dead_s: float | None = None,
        dead_s_max: float | None = None,
    ) -> None:
        """Set the failure timeouts.

        Args:
            dead_s: Minimum timeout for a unit whose host is alive.
            grace_s: Timeout for a unit that has never replied.
            host_dead_s: Minimum timeout for a unit whose host is silent; None means `dead_s`.
            dead_s_max: Maximum timeout when live units reply late.
        """
        self._dead_s = dead_s
        self._host_dead_s = dead_s if host_dead_s is None else min(dead_s, host_dead_s)
        self._latency_s: dict[UnitId, float] = {}
        self._dead_s_max = dead_s if dead_s_max is None else max(dead_s, dead_s_max)
        self._late: dict[UnitId, tuple[float, float]] = {}
        self._stalls: dict[UnitKey, tuple[float, float]] = {}
        """For each unit that replied late without a restart: its longest delay, and when."""
        self._grace_s = grace_s
        self._known_since: dict[UnitKey, float] = {}
        self._missed: dict[UnitKey, int] = {}
        self._silent_since: dict[UnitKey, float] = {}
        self._unhealthy: set[UnitKey] = set()
        self.change_count = 0
        """Counts the changes that the leader must react to.

        A change is a unit that is new, has restarted, has missed a probe, has become unhealthy or
        has recovered.
        """
        self.lost_probes = 0
        """Counts the units that fell silent, and the probes that needed a retransmission."""
        self._heard_by_others: dict[UnitKey, tuple[float, float]] = {}
        """For each missing unit: when other replicas first and last heard it during its silence."""
        self._replies: dict[UnitKey, ProbeReply] = {}
        self._registrations: dict[UnitKey, tuple[float, float]] = {}
        """The times of each unit's first and last registration since its last probe reply."""
        self._restarted_at: dict[UnitId, float] = {}
        self._resumed_at: dict[UnitId, float] = {}
        """When each unit last replied after a missed probe, without a restart."""
        self._remote_views: dict[ReplicaId, tuple[float, tuple[UnitView, ...]]] = {}

    def record_reply(self, probed: Probed, asked_at: float, now: float) -> None:
        """Record a unit's reply to a probe of this replica."""
        key = (probed.unit, probed.incarnation)
        self._registrations.pop(key, None)
        self._heard_by_others.pop(key, None)
        last = self._replies.get(key)
        if last is None or last.asked_at <= asked_at:
            self._replies[key] = ProbeReply(probed, asked_at, now)
            if last is None or last.probed.session != probed.session:
                self.change_count += 1
                self._restarted_at[probed.unit] = -math.inf if last is None else now
            unhealthy = probed.restarted or probed.doubt or probed.frozen or bool(probed.silent)
            if unhealthy != (key in self._unhealthy):
                self._unhealthy ^= {key}
                self.change_count += 1
        if self._missed.pop(key, None) is not None:
            self.change_count += 1
            if last is not None and last.probed.session == probed.session:
                self._resumed_at[probed.unit] = now

    def record_registration(self, unit: Unit, now: float) -> None:
        """Record that a unit has registered, which shows that its process is running."""
        if (key := (unit.id, unit.incarnation)) in self._known_since:
            self._registrations[key] = self._registrations.get(key, (now, now))[0], now

    def registering_s(self, unit: Unit) -> float:
        """Return for how long a unit has been registering without answering a probe."""
        first, last = self._registrations.get((unit.id, unit.incarnation), (0.0, 0.0))
        return last - first

    def is_waiting(self, unit: Unit, since: float) -> bool:
        """Return True if a unit keeps registering, also after `since`, but answers no probe."""
        first, last = self._registrations.get((unit.id, unit.incarnation), (0.0, 0.0))
        return last > max(first, since)

    def record_latency(self, unit: UnitId, seconds: float) -> None:
        """Record how long a unit took to reply."""
        self._latency_s[unit] = max(seconds, _LATENCY_DECAY * self._latency_s.get(unit, 0.0))

    def latency_s(self, unit: UnitId) -> float:
        """Return a unit's recent peak reply latency; 0 if it has never replied."""
        return self._latency_s.get(unit, 0.0)

    def record_late_reply(self, probed: Probed, asked_at: float, now: float) -> None:
        """Record a reply to an expired probe, which proves the unit alive at `asked_at`."""
        took_s = now - asked_at
        longest_s = self._late[probed.unit][0] if self._was_late_recently(probed.unit, now) else 0.0
        # A shorter delay would not extend the timeout.
        if took_s >= max(longest_s, self._dead_s / _LATE_TIMES):
            self._late[probed.unit] = took_s, now
        key = (probed.unit, probed.incarnation)
        if took_s >= self._dead_s / _LATE_TIMES and not probed.restarted:
            self._stalls = {k: v for k, v in self._stalls.items() if now - v[1] < _LATE_KEPT_S}
            self._stalls[key] = max(took_s, self._stalls.get(key, (0.0, 0.0))[0]), now
        if key in self._known_since:
            self.record_reply(probed, asked_at, asked_at)

    def mistaken_drop_s(self, now: float) -> float:
        """Return the longest recent delay of a unit that was dropped although it was alive.

        Such a unit has answered, from the same process, probes that had already expired. Returns 0
        if there was none.
        """
        return max(
            (
                took_s
                for key, (took_s, at) in self._stalls.items()
                if key not in self._known_since and now - at < _LATE_KEPT_S
            ),
            default=0.0,
        )

    def stalled_units(self, now: float) -> dict[UnitId, float]:
        """Return the longest delay of each known unit that has just replied late."""
        return {
            key[0]: took_s
            for key, (took_s, at) in self._stalls.items()
            if key in self._known_since and now - at < _STALL_SHOWN_S
        }

    def slow_units(self, now: float) -> set[UnitId]:
        """Return the stalled units, and those that have just ended a silence.

        Replies that have waited for one commit leave together, and the newest may arrive first.
        """
        resumed = (id_ for id_, at in self._resumed_at.items() if now - at < self._dead_s)
        return {*self.stalled_units(now), *resumed}

    def _was_late_recently(self, unit: UnitId, now: float) -> bool:
        return unit in self._late and now - self._late[unit][1] < _LATE_KEPT_S

    def dead_timeout_s(self, now: float) -> float:
        """Return how long a unit must be silent before this replica considers it dead."""
        return max(self._dead_s, min(_LATE_TIMES * self._late_s(now), self._dead_s_max))

    def slowness(self, now: float) -> float:
        """Return the factor by which late replies have extended the failure timeout; at least 1."""
        return self.dead_timeout_s(now) / self._dead_s

    def host_down_timeout_s(self, now: float, unit: UnitId) -> float:
        """Return the failure timeout for a unit whose whole host is silent."""
        if self._late_s(now):
            return self.dead_timeout_s(now)
        slow_s = max(_second_longest(self._latency_s.values()), self.latency_s(unit))
        return min(max(self._host_dead_s, _SLOW_TIMES * slow_s), self._dead_s)

    def _late_s(self, now: float) -> float:
        if len(self._late) < _LATE_MIN:
            return 0.0
        return _second_longest(
            took_s for id_, (took_s, _) in self._late.items() if self._was_late_recently(id_, now)
        )

    def record_miss(self, unit: Unit, since: float = -math.inf) -> None:
        """Record a missed probe; `since` is when the first unanswered probe was sent."""
        key = (unit.id, unit.incarnation)
        self._silent_since[key] = since
        self.lost_probes += key not in self._missed
        # Misses are counted because elapsed time proves nothing if this replica was itself paused.
        self._missed[key] = self._missed.get(key, 0) + 1
        self.change_count += 1

    @property
    def has_suspects(self) -> bool:
        """Whether a unit is missing or unhealthy, so that a timeout may soon need action."""
        return bool(self._missed or self._unhealthy)

    def record_remote_views(
        self, replica: ReplicaId, views: tuple[UnitView, ...], now: float
    ) -> None:
        """Record another replica's view of the units."""
        _, before = self._remote_views.get(replica, (now, ()))
        if [view.unit for view in views if view.dead] != [v.unit for v in before if v.dead]:
            self.change_count += 1
        self._remote_views[replica] = (now, views)
        for view in views if self._missed else ():
            key = (view.unit, view.incarnation)
            if key not in self._missed or view.heard_ms is None:
                continue
            heard_at = now - view.heard_ms / 1e3
            if heard_at > self._silent_since[key]:
                first, last = self._heard_by_others.get(key, (heard_at, heard_at))
                # After a gap, the unit was down, and this replica may be about to hear it too.
                first = first if heard_at - last < self._dead_s else heard_at
                self._heard_by_others[key] = first, max(last, heard_at)

    def last_reply(self, unit: Unit) -> ProbeReply | None:
        """Return a unit's latest reply to this replica; None if it has never replied."""
        return self._replies.get((unit.id, unit.incarnation))

    def unreachable(self, reply: ProbeReply, now: float) -> tuple[UnitId, ...]:
        """Return the chain successors that a unit has been unable to reach for a timeout.

        Silence from before a successor's last restart does not count.
        """
        least_s = self.dead_timeout_s(now)
        return tuple(
            each.unit
            for each in reply.probed.silent
            if each.silent_ms >= least_s * 1000
            and reply.asked_at - self._restarted_at.get(each.unit, -math.inf) >= least_s
        )

    def is_missing(self, unit: Unit) -> bool:
        """Return True if a unit has missed a probe since its last reply."""
        return (unit.id, unit.incarnation) in self._missed

    def partitioned_s(self, unit: Unit, now: float) -> float:
        """Return for how long other replicas have been hearing a unit that this one misses."""
        first, last = self._heard_by_others.get((unit.id, unit.incarnation), (now, now))
        return last - first if now - last < self._dead_s else 0.0

    def missed_by(self, replica: ReplicaId, units: Iterable[Unit], now: float) -> list[Unit]:
        """Return those of the units that another replica has recently reported as silent."""
        reported_at, views = self._remote_views.get(replica, (-math.inf, ()))
        if now - reported_at > self._dead_s:
            return []
        silent = {(v.unit, v.incarnation) for v in views if v.dead or v.heard_ms is None}
        return [unit for unit in units if (unit.id, unit.incarnation) in silent]

    def silent_s(self, unit: Unit, now: float) -> float:
        """Return how long ago this replica last heard from a unit."""
        key = (unit.id, unit.incarnation)
        reply = self._replies.get(key)
        return now - (self._known_since.get(key, now) if reply is None else reply.heard_at)

    def is_dead(
        self,
        unit: Unit,
        now: float,
        replicas: tuple[Replica, ...],
        own: ReplicaId,
        *,
        host_down: bool = False,
    ) -> bool:
        """Return True if this replica considers a unit dead, and a majority agrees.

        Only recent reports of the other replicas count. `host_down` indicates that nothing else on
        the unit's host replies, which selects the shorter timeout.
        """
        key = (unit.id, unit.incarnation)
        least_s = self.host_down_timeout_s(now, unit.id) if host_down else self.dead_timeout_s(now)
        if not self._is_dead_locally(key, now, least_s):
            return False
        votes = 1
        for replica in replicas:
            reported_at, views = self._remote_views.get(replica.id, (0.0, ()))
            if replica.id == own or now - reported_at > self._dead_s:
                continue
            votes += any(
                # Followers cannot know whether the host is down, so they report after the shorter
                # timeout.
                (v.unit, v.incarnation) == key
                and v.dead
                and (v.heard_ms is None or v.heard_ms >= least_s * 1000)
                for v in views
            )
        return votes > len(replicas) // 2

    def _is_dead_locally(self, key: UnitKey, now: float, least_s: float) -> bool:
        if self._missed.get(key, 0) < _MISSED_MIN:
            return False
        reply = self._replies.get(key)
        if reply is None:
            return now - self._known_since.get(key, now) >= self._grace_s
        # Time during which no probe was outstanding does not count as silence.
        probed_s = now - self._silent_since[key]
        return now - reply.heard_at >= least_s and probed_s >= _MISSED_MIN * _BUDGET_SHARE * least_s

    def local_views(self, now: float) -> tuple[UnitView, ...]:
        """Return this replica's view of the units, to report to the leader."""
        return tuple(self._local_view(key, now) for key in self._known_since)

    def _local_view(self, key: UnitKey, now: float) -> UnitView:
        dead = self._is_dead_locally(key, now, self.host_down_timeout_s(now, key[0]))
        reply = self._replies.get(key)
        if reply is None:
            return UnitView(*key, None, restarted=False, doubt=False, dead=dead)
        heard_ms, probed = _ms(now - reply.heard_at), reply.probed
        return UnitView(*key, heard_ms, probed.restarted, probed.doubt, dead)

    def retain(self, units: tuple[Unit, ...], now: float) -> None:
        """Track exactly these units, and forget all others."""
        keys = [(unit.id, unit.incarnation) for unit in units]
        self._known_since = {key: self._known_since.get(key, now) for key in keys}
        self._replies = {
            key: reply for key, reply in self._replies.items() if key in self._known_since
        }
        self._missed = {key: n for key, n in self._missed.items() if key in self._known_since}
        self._silent_since = {
            k: at for k, at in self._silent_since.items() if k in self._known_since
        }
        self._registrations = {
            key: times for key, times in self._registrations.items() if key in self._known_since
        }
        self._heard_by_others = {
            key: times for key, times in self._heard_by_others.items() if key in self._known_since
        }
        self._unhealthy &= self._known_since.keys()
        ids = {id_ for id_, _ in keys}
        self._latency_s = {id_: took_s for id_, took_s in self._latency_s.items() if id_ in ids}

    def status(self, unit: Unit, now: float) -> UnitStatus:
        """Return a unit's entry in the status reply."""
        reply = self.last_reply(unit)
        if reply is None:
            return UnitStatus(
                unit.id, unit.incarnation, unit.address, None, Epoch(0),
                restarted=False, doubt=False, frozen=False, local_tail=Offset(0), free_bytes=0,
                sync=None,
            )  # fmt: skip
        probed = reply.probed
        return UnitStatus(
            unit.id, unit.incarnation, unit.address, _ms(now - reply.heard_at), probed.epoch,
            restarted=probed.restarted, doubt=probed.doubt, frozen=probed.frozen,
            local_tail=probed.local_tail, free_bytes=probed.free_bytes, sync=probed.sync,
        )  # fmt: skip


def _second_longest(times: Iterable[float]) -> float:
    """Return the second longest time: a single slow unit may have a fault of its own."""
    longest = sorted(times)[-_LATE_MIN:]
    return longest[0] if len(longest) == _LATE_MIN else 0.0


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))


# Addresses of units that have moved since the layout was created.
#
# A unit claims an address when it registers. The claim is accepted once the unit has answered a
# probe at the new address, and has been silent at the old one both before and after that. This
# prevents two mistakes: a copy of a unit's data folder cannot displace the unit, and a restarted
# unit behind NAT cannot replace its public address with its private one.
#
# A claimed host name is resolved again for each probe, and only the numeric address at which the
# unit itself replied is accepted. An outdated DNS record therefore never moves a unit.


class _AddressClaim(Struct):
    """An unverified address that a unit claimed at time `at`."""

    address: Address
    at: float
    probe_next: bool = False
    """Whether the next probe goes to the claimed address."""
    probed: Address | None = None
    """The numeric form of the claimed address, for the current probe."""
    answered: bool = False
    contested: bool = False
    """Whether the unit has replied at its old address since the claim."""


class UnitLocator:
    """The current addresses of units that are no longer where the layout lists them."""

    def __init__(self) -> None:
        self._claims: dict[UnitKey, _AddressClaim] = {}
        self._moved_to: dict[UnitKey, Address] = {}
        self._listed: dict[UnitKey, Address] = {}
        self.resolve: Callable[[Address], Address | None] = lambda address: address
        """Returns the numeric form of an address from a cache, or None. The process sets it."""

    def locate(self, unit: Unit) -> Unit:
        """Return the unit with its current address, as far as that is known."""
        found = self._moved_to.get(_key(unit))
        return unit if found is None else replace(unit, address=found)

    def probe_address(self, unit: Unit) -> Address:
        """Return the address to which the unit's next probe is sent."""
        claim = self._claims.get(_key(unit))
        if claim is not None and claim.probe_next and claim.probed is not None:
            return claim.probed
        return self.locate(unit).address

    def record_claim(self, unit: Unit, listed: Unit, sender: Address, now: float) -> bool:
        """Record a unit's claimed address; return True if it still replies at the old one."""
        key, at = _key(unit), self.locate(listed).address
        # For a host name, the sender's address shows what the name resolves to.
        is_at_name = is_name(unit.address) and at == sender and not is_loopback(at)
        if is_at_name or at == unit.address:
            self._claims.pop(key, None)
            return False
        claim = self._claims.get(key)
        if claim is None or claim.address != unit.address:
            claim = self._claims[key] = _AddressClaim(unit.address, now)
        return self.resolve(unit.address) not in (at, None) and claim.contested

    def record_miss(self, unit: Unit) -> None:
        """Record a missed probe; while a claim is open, the next probe tries the other address."""
        key = _key(unit)
        claim = self._claims.get(key)
        if claim is None:
            return
        if claim.answered and not claim.probe_next:
            self._accept(key)
        else:
            claim.probed, claim.answered = self.resolve(claim.address), False
            claim.probe_next = not claim.probe_next and claim.probed is not None

    def _accept(self, key: UnitKey) -> None:
        address = self._claims.pop(key).probed
        assert address is not None
        self._moved_to[key] = address

    def record_reply(self, unit: Unit, asked_at: float) -> None:
        """Record that a unit has answered its latest probe."""
        claim = self._claims.get(_key(unit))
        if claim is None:
            return
        # Rule `loopback-stays-local`. A leader of an earlier version may have listed its own view
        # of a name. The unit keeps replying there, but only to this machine.
        is_local_view = is_name(claim.address) and is_loopback(self.locate(unit).address)
        if claim.probe_next and is_local_view and claim.probed and not is_loopback(claim.probed):
            self._accept(_key(unit))
        elif claim.probe_next:
            claim.probe_next, claim.answered = False, True
        elif is_local_view and (at := self.resolve(claim.address)) and not is_loopback(at):
            claim.probe_next, claim.probed = True, at
        else:
            claim.answered = False
            claim.contested = claim.contested or asked_at > claim.at

    def retain(self, units: Iterable[Unit]) -> None:
        """Forget all units except these, and the moves that a newer layout has superseded."""
        before, known = self._listed, {_key(unit): unit.address for unit in units}
        self._listed = known
        self._claims = {key: claim for key, claim in self._claims.items() if key in known}
        self._moved_to = {
            key: found
            for key, found in self._moved_to.items()
            if key in known and before.get(key, known[key]) == known[key]
        }


def _key(unit: Unit) -> UnitKey:
    return unit.id, unit.incarnation


# Probe scheduling. Probes show which units are alive, have restarted or are in doubt.
#
# They also carry the sequencer's trim mark, closed_until and reserved_until, so that units can
# raise their own.

_EARLY_SHARE = 0.2
"""Fraction of `probe_s` by which a round may start early if the replica is awake anyway."""


class _PendingProbe(Struct):
    """An unanswered probe that was started at `at` and is retransmitted at `again_at`."""

    unit: Unit
    silent_since: float
    """When the first of the consecutive unanswered probes was sent."""
    at: float
    again_at: float
    until: float
    """When the probe counts as missed and the next one starts."""
    sent: dict[RequestId, float]
    """The send time of each transmission, by request id."""


_LATE_S_MAX = 10.0
"""Replies that arrive later than this are ignored."""


class Prober:
    """Probes every known unit periodically and feeds the results to the `UnitTracker`."""

    def __init__(
        self,
        settings: SequencerSettings,
        tracker: UnitTracker,
        locator: UnitLocator,
        outbox: PendingEffects,
        new_request: Callable[[], RequestId],
        now: float,
    ) -> None:
        self._settings = settings
        self._tracker = tracker
        self._locator = locator
        self._out = outbox
        self._new_request = new_request
        self._pending: dict[UnitKey, _PendingProbe] = {}
        self._overdue: dict[RequestId, float] = {}
        """The send times of expired probes, kept to recognise late replies."""
        self._due_at = now

    def deadline(self, *, every: int = 1) -> float:
        """Return when `tick` must run next."""
        round_at = self._round_at(every)
        if not self._pending:
            return round_at
        return min(round_at, *[min(each.again_at, each.until) for each in self._pending.values()])

    @property
    def probe_overdue_since(self) -> float | None:
        """The earliest time from which a probe reply is overdue; None if none is pending."""
        if not self._pending:
            return None
        latency_s = self._tracker.latency_s
        return min([each.silent_since + latency_s(each.unit.id) for each in self._pending.values()])

    def tick(self, state: ReplicaState, now: float, *, every: int = 1) -> None:
        """Send the probes that are due. Also call this whenever the replica is awake anyway.

        A round probes all known units at once. The probes of all replicas then reach a unit
        together, and an idle cluster sleeps between rounds. A silent unit is probed again
        immediately, without waiting for the next round. Only one in `every` rounds is run.
        """
        settings = self._settings
        if now >= self._round_at(every) - _EARLY_SHARE * settings.probe_s:
            # A leader that has just started to miss a unit has already waited for it. Backdate this
            # replica's probe, so that it expires as early as the leader's.
            late_s = 0 if every > 1 else min(max(0, now - self._due_at), settings.heartbeat_s)
            self._due_at = now + settings.probe_s
            units = known_units(state)
            self._tracker.retain(units, now)
            self._locator.retain(units)
            known = {(unit.id, unit.incarnation): unit for unit in units}
            self._overdue = {
                request: at for request, at in self._overdue.items() if now - at < _LATE_S_MAX
            }
            for key in [key for key in self._pending if key not in known]:
                # A late reply from a dropped unit shows that it was alive.
                self._overdue.update(self._pending.pop(key).sent)
            for key, unit in known.items():
                pending = self._pending.get(key)
                if pending is None:
                    self._start_probe(unit, state, now, late_s)
                else:
                    # A new layout may list the unit at another address.
                    pending.unit = unit
        for pending in list(self._pending.values()):
            if now >= pending.until:
                self._tracker.record_miss(pending.unit, pending.silent_since)
                self._locator.record_miss(pending.unit)
                self._overdue.update(pending.sent)
                self._start_probe(pending.unit, state, now, silent_since=pending.silent_since)
            elif now >= pending.again_at:
                # Exponential backoff: each pause is as long as all earlier ones together.
                pending.again_at = now + max(now - pending.at, self._settings.heartbeat_s)
                self._send(pending, state, now)

    def advance_round(self, now: float) -> None:
        """Make the next round due now."""
        self._due_at = min(self._due_at, now)

    def announce_window(self, state: ReplicaState) -> None:
        """Tell the heads of a new window, because a chain that gets only Fills sees no token.

        A single chain learns it from the Writes. The replies are ignored.
        """
        chains = state.active.open_segment.chains
        for chain in filter(None, chains if len(chains) > 1 else ()):
            head = state.active.unit(chain[0])
            probe = probe_of(head, state, self._new_request())
            self._out.send(self._locator.probe_address(head), probe, ordered=False)

    def handle_reply(self, probed: Probed, now: float) -> None:
        """Handle a probe reply, whether it is on time or late."""
        key = (probed.unit, probed.incarnation)
        pending = self._pending.get(key)
        sent_at = None if pending is None else pending.sent.get(probed.request)
        if pending is not None and sent_at is not None:
            del self._pending[key]
            self._tracker.lost_probes += probed.request != next(iter(pending.sent))
            self._locator.record_reply(pending.unit, sent_at)
            self._tracker.record_latency(probed.unit, now - sent_at)
            self._tracker.record_reply(probed, sent_at, now)
            return
        asked_at = self._overdue.pop(probed.request, None)
        if asked_at is not None:
            self._tracker.record_latency(probed.unit, now - asked_at)
            self._tracker.record_late_reply(probed, asked_at, now)

    def _round_at(self, every: int) -> float:
        return self._due_at + (every - 1) * self._settings.probe_s

    def _start_probe(
        self,
        unit: Unit,
        state: ReplicaState,
        now: float,
        late_s: float = 0,
        silent_since: float | None = None,
    ) -> None:
        settings, at = self._settings, now - late_s
        budget_s = _BUDGET_SHARE * self._tracker.host_down_timeout_s(now, unit.id)
        latency_s = min(self._tracker.latency_s(unit.id), budget_s / 2)
        pending = _PendingProbe(
            unit=unit,
            silent_since=at if silent_since is None else silent_since,
            at=at,
            again_at=now + settings.heartbeat_s + latency_s,
            until=at + min(settings.probe_budget_s, budget_s),
            sent={},
        )
        self._pending[(unit.id, unit.incarnation)] = pending
        self._send(pending, state, now)

    def _send(self, pending: _PendingProbe, state: ReplicaState, now: float) -> None:
        request = self._new_request()
        pending.sent[request] = now
        to = self._locator.probe_address(pending.unit)
        self._out.send(to, probe_of(pending.unit, state, request), ordered=False)


def known_units(state: ReplicaState) -> tuple[Unit, ...]:
    """Return the units to probe: those of the active layout, and the spares."""
    return (*state.active.units, *state.registered)


def probe_of(unit: Unit, state: ReplicaState, request: RequestId) -> Probe:
    """Return a probe for a unit, carrying the offset marks of `state`."""
    # Rule `unsealed-keeps-window`: with an older layout, the unit would accept fills of new offsets
    # that belong to another chain.
    is_sealed = state.sealed_epoch(unit.id, unit.incarnation) == state.active.epoch
    window_end = state.reserved_until if is_sealed else Offset(0)
    marks = state.trim_mark, state.closed_until_of(unit.id), window_end
    if generation := generation_of(state.last_epoch):
        return GenerationProbe(request, unit.id, unit.incarnation, *marks, generation)
    return Probe(request, unit.id, unit.incarnation, *marks)


# Verification of newly registered units.
#
# Known units are probed indefinitely at the address that they registered. A registration therefore
# counts only after the unit has answered a probe at that address. Otherwise a forged registration
# could direct probes at any host.

PENDING_REGISTRATIONS_MAX = 16
"""Maximum registrations verified at once. Each gets one probe, which bounds reflected traffic."""

REGISTRATION_TIMEOUT_S = 2.0
"""How long a registration waits for its probe reply. A unit retries until it is known."""


class _PendingRegistration(Struct, frozen=True):
    request: RequestId
    until: float


class RegistrationProber:
    """Verifies each new unit's registration with one probe to its claimed address."""

    def __init__(self, outbox: PendingEffects, new_request: Callable[[], RequestId]) -> None:
        self._out = outbox
        self._new_request = new_request
        self._pending: dict[Unit, _PendingRegistration] = {}

    def probe(self, unit: Unit, state: ReplicaState, now: float) -> None:
        """Probe a unit that has registered, unless a probe is pending or too many are."""
        self._pending = {
            each: pending for each, pending in self._pending.items() if now < pending.until
        }
        if unit in self._pending:
            # With keys, the first probe of a restarted process only causes a handshake. An address
            # that a layout has listed is no arbitrary host, so it may be probed again.
            if all(each.address != unit.address for past in state.history for each in past.units):
                return
        elif len(self._pending) >= PENDING_REGISTRATIONS_MAX:
            return
        request = self._pending[unit].request if unit in self._pending else self._new_request()
        self._pending[unit] = _PendingRegistration(request, now + REGISTRATION_TIMEOUT_S)
        self._out.send(unit.address, probe_of(unit, state, request), ordered=False)

    def handle_reply(self, probed: Probed, sender: Address) -> Unit | None:
        """Return the unit that a reply verifies; None if it verifies no pending registration."""
        for unit, pending in self._pending.items():
            # A host name, or 0.0.0.0, cannot be compared with the sender. Any reply is then enough,
            # because nobody else knows the request id.
            is_numeric = not is_name(unit.address) and not is_unspecified(unit.address)
            if pending.request == probed.request and (unit.address == sender or not is_numeric):
                del self._pending[unit]
                here = (unit.id, unit.incarnation) == (probed.unit, probed.incarnation)
                return unit if here else None
        return None

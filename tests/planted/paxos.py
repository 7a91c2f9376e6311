"""Planted bugs in Paxos: votes, promises, recovery of open slots and in-order application."""

from __future__ import annotations

from corfu.runtime.committer import Committer
from corfu.sequencer.paxos import proposer
from corfu.sequencer.paxos.acceptor import Acceptor
from corfu.sequencer.paxos.catchup import CatchupHandler
from corfu.sequencer.paxos.context import PaxosContext
from corfu.sequencer.paxos.election import Election
from corfu.sequencer.paxos.learner import Learner
from corfu.sequencer.paxos.proposer import ElectionAttempt, Proposals
from corfu.sequencer.paxos.replication import PaxosTerm
from corfu.sequencer.paxos.voting import VoteHandler
from corfu.sequencer.process import ReplicaProcess
from corfu.tools.lab.sim.machine.network import NetworkSettings

from .bug import Bug, sim_options
from .planting import edit
from .replica_sim import ReplicaSimOptions

_REPLICAS = sim_options(
    units_per_chain=1,
    window_offsets_min=4,
    fault_gap_s=0.15,
    seconds=3.0,
    append_gap_s=0.01,
    kinds=("leader_blink", "partition", "isolate", "pause"),
    network=NetworkSettings(loss=0.02, delay_s_max=5e-3),
)
"""Replicas fail and return frequently, while many slots are undecided."""

_REPLICAS_ONLY = ReplicaSimOptions()
_FREQUENT_RESTARTS = ReplicaSimOptions(kinds=("kill", "kill", "cut", "isolate"), fault_gap_s=0.08)

_POWER_CUTS = sim_options(
    units_per_chain=1,
    window_offsets_min=4,
    append_gap_s=0.01,
    kinds=("power_cut", "power_cut_all", "kill_then_power_cut", "leader_blink"),
)

BUGS = (
    Bug(
        name="promise-not-journalled",
        broken="An acceptor sends a promise without writing it to the journal.",
        edits=(
            edit(
                PaxosContext,
                "raise_promise",
                ("if record is not None:", "if record is not None and not planted():"),
            ),
        ),
        options=_FREQUENT_RESTARTS,
    ),
    Bug(
        name="vote-not-journalled",
        broken="An acceptor acknowledges an accepted value without writing it to the journal.",
        edits=(
            edit(
                VoteHandler,
                "on_accept",
                ("if record is not None:", "if record is not None and not planted():"),
            ),
        ),
        options=_POWER_CUTS,
    ),
    Bug(
        name="reply-before-fsync",
        broken="Replicas and units reply without waiting for the corresponding fsync.",
        edits=(
            edit(
                Committer,
                "send_when_durable",
                (
                    "if needed <= done:",
                    "if needed <= done or planted():",
                ),
            ),
        ),
        options=_POWER_CUTS,
    ),
    Bug(
        name="promised-ballot-for-accepted",
        broken="A promise reports each open slot with the promised, not the accepted, ballot.",
        edits=(
            edit(
                Acceptor,
                "open_slots",
                (
                    "OpenSlot(slot, *self.accepted[slot])",
                    "OpenSlot(slot, planted(self.promised), self.accepted[slot][1])",
                ),
            ),
        ),
        options=_FREQUENT_RESTARTS,
    ),
    Bug(
        name="lowest-vote-wins",
        broken="A new leader proposes the value accepted at the lowest ballot, not the highest.",
        edits=(
            edit(
                ElectionAttempt,
                "highest",
                (
                    "held.ballot < vote.ballot",
                    "planted.when(held.ballot != vote.ballot) and held.ballot > vote.ballot",
                ),
            ),
        ),
        options=_FREQUENT_RESTARTS,
    ),
    Bug(
        name="open-slots-forgotten",
        broken="A new leader proposes no-ops for slots where a value may already be chosen.",
        edits=(
            edit(
                PaxosTerm,
                "recover_slots",
                ("vote = self._votes.get(self._proposals.next)", "vote = planted(None)"),
            ),
        ),
        options=_REPLICAS,
    ),
    Bug(
        name="lower-ballot-accepted",
        broken="An acceptor accepts a ballot below the one that it has promised.",
        edits=(
            edit(
                VoteHandler,
                "on_accept",
                (
                    "if message.ballot < acceptor.promised:",
                    "if message.ballot < acceptor.promised and not planted():",
                ),
            ),
            edit(Acceptor, "accept", ("assert ballot >= self.promised", "pass")),
        ),
        options=_REPLICAS_ONLY,
    ),
    Bug(
        name="vote-counted-twice",
        broken="Duplicate Accepted messages from one replica each count towards the quorum.",
        edits=(
            edit(
                Proposals,
                "accepted",
                (
                    "proposal.accepted_by.add(member)",
                    "proposal.accepted_by.add("
                    "ReplicaId(member + 1000 * len(planted(proposal.accepted_by))))",
                ),
            ),
        ),
        options=sim_options(
            units_per_chain=1,
            window_offsets_min=4,
            fault_gap_s=0.15,
            seconds=3.0,
            append_gap_s=0.01,
            kinds=("partition", "isolate"),
            network=NetworkSettings(duplicate=0.5, delay_s_max=2e-3),
        ),
    ),
    Bug(
        name="half-is-a-majority",
        broken="Half of the replicas, rounded down, count as a majority.",
        edits=(
            edit(
                proposer, "majority", ("return replicas // 2 + 1", "return planted(replicas // 2)")
            ),
        ),
        options=_REPLICAS,
    ),
    Bug(
        name="applied-past-a-gap",
        broken="A chosen value is applied although a lower slot has not been learned yet.",
        edits=(
            edit(
                Learner,
                "learn",
                (
                    "while (following := Slot(self.applied + 1)) in self._waiting:",
                    "while self._waiting:\n"
                    "        following = Slot(min(self._waiting))\n"
                    "        planted.when(following > self.applied + 1)",
                ),
            ),
            edit(
                Learner,
                "missed",
                (
                    "if from_slot not in self._kept:",
                    "if {*range(from_slot, self.applied + 1)} - {*self._kept}:",
                ),
            ),
        ),
        options=ReplicaSimOptions(loss=0.3),
    ),
    Bug(
        name="notice-of-another-ballot",
        broken="A follower learns its accepted value as chosen, even under a different ballot.",
        edits=(
            edit(
                CatchupHandler,
                "learn_from_heartbeat",
                (
                    "if vote is None or vote[0] != message.ballot:",
                    "if vote is None or (vote[0] != message.ballot and not planted()):",
                ),
            ),
        ),
        options=_REPLICAS,
    ),
    Bug(
        name="ballot-shared",
        broken="Ballots omit the proposer's id, so two proposers can use the same ballot.",
        edits=(
            edit(
                Election,
                "_new_attempt",
                (
                    "ballot = Ballot(context.round_seen + 1, context.id)",
                    "ballot = Ballot(context.round_seen + 1, "
                    "planted(context.state.replicas[0].id))",
                ),
            ),
        ),
        options=_REPLICAS,
    ),
    Bug(
        name="votes-freed-before-the-snapshot",
        broken="Accepted values and their files are discarded before the snapshot is durable.",
        edits=(
            edit(
                ReplicaProcess,
                "_save_snapshots",
                (
                    "error = await try_execute(self._worker, *operations)",
                    "driver.run(core.snapshot_saved(planted(slot), driver.now()))\n"
                    "        await driver.sleep(0.2)\n"
                    "        error = await try_execute(self._worker, *operations)",
                ),
            ),
        ),
        options=sim_options(
            replicas=1,
            units_per_chain=1,
            chains=2,
            window_offsets_min=4,
            append_gap_s=0.003,
            appenders=4,
            seconds=4.0,
            fault_gap_s=0.4,
            snapshot_slots=8,
            replica_journal_bytes=16 << 10,
            kinds=("leader_blink",),
        ),
    ),
)

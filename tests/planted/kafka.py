"""Planted bugs in the Kafka gateway."""

from __future__ import annotations

from corfu.formats import labels
from corfu.gateway.kafka.broker import trim_limit
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.fencing import Fencing
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.recovery import RecoveringReplayer
from corfu.gateway.kafka.broker.writer import LogWriter
from corfu.gateway.kafka.handlers.offsets import OffsetHandler
from corfu.gateway.kafka.state import commands
from corfu.gateway.kafka.state.commands import ClaimSlots
from corfu.gateway.kafka.state.deferred import DeferredEntries
from corfu.gateway.kafka.state.groups import KafkaGroups
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.transactions import Transactions
from corfu.sequencer.leader.retention import RetentionManager
from corfu.sequencer.leader.trim import TrimOperation

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit


def gateway_options(*kinds, **changes):
    """Return the options of a run with two gateways, and only these kinds of gateway fault."""
    own = {
        "gateways": 2,
        "replicas": 1,
        "units_per_chain": 1,
        "clients": 1,
        "append_gap_s": 1.0,
        "read_gap_s": 1.0,
        "seconds": 6.0 if kinds else 1.0,
        "fault_gap_s": 2.0 if kinds else NEVER_S,
    }
    return sim_options(gateway_kinds=kinds, gateway_fault_share=1.0, **own | changes)


_NO_FAULTS = gateway_options(produce_gap_s=0.1)
_GATEWAY_PAUSES = gateway_options("gateway_sleeps")
_TRANSACTIONS = gateway_options(transactions=True, seconds=3.0)

BUGS = (
    Bug(
        name="answer-before-read-back",
        broken="A gateway returns the offset that it expects, before replaying its own entry.",
        edits=(
            edit(
                LogWriter,
                "_wait_for_replay",
                (
                    "await self._replayer.apply_when_next(value, sent.batches)",
                    "own = sent.batches\n"
                    "            if planted.when(sent.results is None and len(own) == 1):\n"
                    "                partitions = state.topics[own[0].generation].partitions\n"
                    "                sent.results = [partitions[own[0].partition].end]\n"
                    "            await self._replayer.apply_when_next(value, sent.batches)",
                ),
            ),
        ),
        options=gateway_options(produce_gap_s=0.05, seconds=2.0, network=LOSSY),
    ),
    Bug(
        name="batch-behind-a-claim",
        broken="A batch from a fenced partition leader gets a token, so native readers get it.",
        edits=(
            edit(Fencing, "of_claim", ("{self._replayer.state.streams.notes: ()}", "planted({})")),
        ),
        options=_GATEWAY_PAUSES,
    ),
    Bug(
        name="note-behind-a-claim",
        broken="A command from a fenced coordinator is applied.",
        edits=(
            edit(
                commands,
                "_apply_commands",
                (
                    "state.is_fenced(slot, fence)",
                    "state.is_fenced(slot, fence) and planted(False)",
                ),
            ),
        ),
        options=_GATEWAY_PAUSES,
    ),
    Bug(
        name="claim-of-an-old-fence",
        broken="A gateway that resumes after a pause reclaims its slots with their old fence.",
        edits=(
            edit(
                ClaimSlots, "apply", (">= state.fences[slot]", ">= state.fences[slot] or planted()")
            ),
            edit(Broker, "_unclaimed", (" and not self.state.is_fenced(slot, fence)", "")),
        ),
        options=_GATEWAY_PAUSES,
    ),
    Bug(
        name="retry-twice-after-failover",
        broken="A new leader forgets the producers' last batches, and accepts a duplicate.",
        edits=(
            edit(
                ClaimSlots,
                "apply",
                (
                    "for first, end, fence",
                    "for topic in state.topics.values():\n"
                    "        for partition in topic.partitions:\n"
                    "            for id_, each in partition.producers.items():\n"
                    "                each.batches, each.expected = [], planted(None)\n"
                    "                table = partition.producers.with_newest(id_, each)\n"
                    "                partition.producers = table\n"
                    "    for first, end, fence",
                ),
            ),
        ),
        options=gateway_options("gateway_killed", produce_gap_s=0.1),
    ),
    Bug(
        name="fetch-skips-its-batch",
        broken="A fetch from the middle of a batch starts at the next batch.",
        edits=(
            edit(
                ReadCache,
                "_walk",
                (
                    "else:",
                    "elif not planted.when(extent.offset < offset and type(extent) != IndexPage):",
                ),
            ),
        ),
        options=_NO_FAULTS,
    ),
    Bug(
        name="zero-for-an-unknown-offset",
        broken="A gateway that cannot determine a partition's end offset returns 0.",
        edits=(
            edit(
                OffsetHandler,
                "list_offsets",
                ("(number, error.code)", "(number, Code.NONE, offset=planted(0))"),
            ),
        ),
        options=gateway_options("gateway_stops"),
    ),
    Bug(
        name="commit-of-a-deleted-topic",
        broken="An offset commit is applied after its topic was deleted.",
        edits=(
            edit(
                KafkaGroups,
                "commit",
                ("if topic in topics", "if topic in topics or planted()"),
            ),
        ),
        options=_NO_FAULTS,
    ),
    Bug(
        name="native-key-hashed-otherwise",
        broken="Native writers ignore the topic's hash function for record keys.",
        edits=(edit(labels, "slot_of", ("shape.hash == KeyHash.NATIVE", "planted()")),),
        options=_NO_FAULTS,
    ),
    Bug(
        name="abort-marked-as-commit",
        broken="An aborted transaction gets commit markers.",
        edits=(
            edit(
                Transactions,
                "end",
                ("commits=phase is TransactionPhase.COMMITTED", "commits=planted()"),
            ),
        ),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="transaction-without-offsets",
        broken="A transaction commits its records, but not the consumer group's offsets.",
        edits=(edit(Transactions, "_commit", ("commits.values()", "planted(())")),),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="transaction-half-copied",
        broken="Native readers do not receive a transaction's records in partition 0.",
        edits=(
            edit(
                Transactions, "_commit", ("in batches:", "in batches if number else planted(()):")
            ),
        ),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="checkpoint-without-groups",
        broken="A checkpoint omits the consumer groups from the gateway state.",
        edits=(
            edit(
                RecoveringReplayer,
                "_write",
                (
                    "StateSnapshot(state)",
                    "StateSnapshot(replace(state, groups=planted(type(state.groups)())))",
                ),
            ),
        ),
        options=gateway_options("gateway_stops"),
    ),
    Bug(
        name="batch-overtakes-open-offset",
        broken="Replay applies a topic's batches before an open offset of the same topic.",
        edits=(
            edit(
                DeferredEntries,
                "_defer_if_conflicting",
                ("isdisjoint(resources)", "isdisjoint(resources) or planted()"),
            ),
        ),
        options=gateway_options(stalled_writers=2, produce_gap_s=0.1, seconds=3.0),
    ),
    Bug(
        name="recount-without-a-jump",
        broken="A state rebuild after unreadable entries reuses offsets already acknowledged.",
        edits=(
            edit(
                GatewayState,
                "skip_partitions_to",
                ("partition.skip_to_floor(floor)", "partition.skip_to_floor(planted(0))"),
                ("self.highest = floor,", "self.highest = planted(1),"),
            ),
        ),
        options=gateway_options("gateway_state_trimmed"),
    ),
    Bug(
        name="trim-past-the-checkpoint",
        broken="The leader ignores the gateways' trim limit when a client trims.",
        edits=(
            edit(TrimOperation, "run", ("current_holds(context).allowed(target)", "target")),
            edit(
                TrimOperation,
                "_choose",
                ("current_holds(context).allowed(target)", "planted(target)"),
            ),
        ),
        options=gateway_options("trim_to_tail"),
    ),
    Bug(
        name="retention-past-the-checkpoint",
        broken="Retention ignores the gateways' trim limit.",
        edits=(
            edit(
                RetentionManager,
                "_trim",
                ("current_holds(context).allowed(mark)", "planted(mark)"),
                ("current_holds(context).allowed(min(", "planted(min("),
            ),
        ),
        options=gateway_options("short_retention"),
    ),
    Bug(
        name="trim-past-an-open-transaction",
        broken="The trim limit does not cover the batches of transactions.",
        edits=(
            edit(
                trim_limit,
                "needed_from",
                ("if oldest < checkpointed:", "if oldest < checkpointed and planted(False):"),
            ),
        ),
        options=gateway_options("trim_to_tail", transactions=True),
    ),
)

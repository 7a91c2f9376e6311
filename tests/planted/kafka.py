"""Planted bugs in the Kafka gateway."""

from __future__ import annotations

from corfu import labels
from corfu.gateway.core.broker import Books
from corfu.gateway.core.read_cache import Shelf
from corfu.gateway.core.recovery import Keeper
from corfu.gateway.kafka.handlers.offsets import OffsetDesk
from corfu.gateway.state import commands
from corfu.gateway.state.commands import Claimed
from corfu.gateway.state.groups import Groups
from corfu.gateway.state.model import Ledger
from corfu.gateway.state.transactions import Transactions

from .bug import LOSSY, NEVER_S, Bug, run_of
from .planting import edit


def gateways_with(*kinds, **changes):
    """Return the options of a run in which nothing but this happens to two gateways."""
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
    return run_of(gateway_kinds=kinds, gateway_fault_share=1.0, **own | changes)


_CALM = gateways_with(produce_gap_s=0.1)
_SLEEPS = gateways_with("gateway_sleeps")
_TRANSACTIONS = gateways_with(transactions=True, seconds=3.0)

BUGS = (
    Bug(
        name="answer-before-read-back",
        broken="A gateway tells the offset that it expects, without meeting its entry in the log.",
        edits=(
            edit(
                Books,
                "_send",
                (
                    "await self._keeper.reached(offset + 1)",
                    "from corfu.labels import batch_labels\n"
                    "        own = batch_labels(sent.value.headers)\n"
                    "        if planted.when(sent.verdicts is None and len(own) == 1):\n"
                    "            partitions = ledger.topics[own[0].generation].partitions\n"
                    "            sent.verdicts = [partitions[own[0].partition].end]\n"
                    "        await self._keeper.reached(offset + 1)",
                ),
            ),
        ),
        options=gateways_with(produce_gap_s=0.05, seconds=2.0, network=LOSSY),
    ),
    Bug(
        name="batch-behind-a-claim",
        broken="A batch of a former leader counts.",
        edits=(edit(Ledger, "judge", ("return Code.NOT_LEADER_OR_FOLLOWER", "planted()")),),
        options=_SLEEPS,
    ),
    Bug(
        name="note-behind-a-claim",
        broken="A note of a former coordinator counts.",
        edits=(
            edit(
                commands,
                "_apply_notes",
                (
                    "ledger.is_fenced(slot, fence)",
                    "ledger.is_fenced(slot, fence) and planted(False)",
                ),
            ),
        ),
        options=_SLEEPS,
    ),
    Bug(
        name="claim-of-an-old-fence",
        broken="A gateway that wakes claims its slots again under their old fence, and gets them.",
        edits=(
            edit(
                Claimed, "apply", (">= ledger.fences[slot]", ">= ledger.fences[slot] or planted()")
            ),
            edit(Books, "_unclaimed", (" and not self.ledger.is_fenced(slot, fence)", "")),
        ),
        options=_SLEEPS,
    ),
    Bug(
        name="retry-twice-after-failover",
        broken="A new leader knows no producer's last batches, and takes one of them again.",
        edits=(
            edit(
                Claimed,
                "apply",
                (
                    "for first, end, fence",
                    "for topic in ledger.topics.values():\n"
                    "        for partition in topic.partitions:\n"
                    "            for each in partition.producers.values():\n"
                    "                each.batches, each.expected = [], planted(None)\n"
                    "    for first, end, fence",
                ),
            ),
        ),
        options=gateways_with("gateway_killed", produce_gap_s=0.1),
    ),
    Bug(
        name="fetch-skips-its-batch",
        broken="A fetch from the middle of a batch begins with the next one.",
        edits=(
            edit(
                Shelf,
                "_walk",
                ("else:", "elif not planted.when(piece.offset < offset and type(piece) != Page):"),
            ),
        ),
        options=_CALM,
    ),
    Bug(
        name="zero-for-an-unknown-offset",
        broken="A gateway that cannot tell a partition's end says 0.",
        edits=(
            edit(
                OffsetDesk,
                "list_offsets",
                ("(number, error.code)", "(number, Code.NONE, offset=planted(0))"),
            ),
        ),
        options=gateways_with("gateway_stops"),
    ),
    Bug(
        name="commit-of-a-deleted-topic",
        broken="A commit counts that stands behind the deletion of its topic.",
        edits=(
            edit(
                Groups, "commit", ("commit.topic in topics", "commit.topic in topics or planted()")
            ),
        ),
        options=_CALM,
    ),
    Bug(
        name="native-key-hashed-otherwise",
        broken="Native writers do not hash keys as the topic says.",
        edits=(edit(labels, "slot_of", ("shape.hash == KeyHash.NATIVE", "planted()")),),
        options=_CALM,
    ),
    Bug(
        name="abort-marked-as-commit",
        broken="The markers of an aborted transaction say that it is committed.",
        edits=(
            edit(Transactions, "end", ("commits=phase is Phase.COMMITTED", "commits=planted()")),
        ),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="transaction-without-offsets",
        broken="A transaction commits its records, but not the group's offsets.",
        edits=(edit(Transactions, "_commit", ("commits.values()", "planted(())")),),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="transaction-half-copied",
        broken="Native readers do not get a transaction's records in partition 0.",
        edits=(
            edit(
                Transactions, "_commit", ("in batches:", "in batches if number else planted(()):")
            ),
        ),
        options=_TRANSACTIONS,
    ),
    Bug(
        name="checkpoint-without-groups",
        broken="A checkpoint lacks a part of the ledger.",
        edits=(
            edit(
                Keeper,
                "_write",
                (
                    "self._checkpoint_bytes =",
                    "less = Ledger.unpack(packed)\n"
                    "    less.groups.named = planted({})\n"
                    "    packed = less.pack()\n"
                    "    self._checkpoint_bytes =",
                ),
            ),
        ),
        options=gateways_with("gateway_stops"),
    ),
    Bug(
        name="recount-without-a-jump",
        broken="After entries that nobody could count, offsets that were told are used again.",
        edits=(
            edit(
                Ledger,
                "jump",
                ("partition.jump(floor)", "partition.jump(planted(0))"),
                ("self.highest = floor,", "self.highest = planted(1),"),
            ),
        ),
        options=gateways_with(
            "all_gateways_killed", trim_clients=1.0, trim_share=0.9, read_gap_s=0.1
        ),
    ),
)

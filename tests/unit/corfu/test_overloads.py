"""The translations of special values, in both directions, against the values that were released."""

import pytest

from corfu import codec
from corfu import messages as m
from corfu.cluster.goals import (
    Goal,
    GoalKind,
    GoalRecord,
    GoalStatus,
    unwrap_from_status,
)
from corfu.formats.archive_filter import ArchiveFilter
from corfu.link.access import role_needed
from corfu.messages import overloads as o
from corfu.types import Position, RequestId

ID = RequestId(bytes(range(16)), 7)
FOLDER = bytes(16)
ERASURES = (m.Erasure(m.ErasedKey(3, 4, 5), 10, 11),)
PACKED_ERASURES = (m.PackedErasure(m.ErasedKey(3, 4, 5), 10, 11),)
IDLE, ON = m.ArchiveConfig(0, "", 60, 0, 2), m.ArchiveConfig(4, "", 60, 0, 2)
PLACEMENT = m.ArchivePlacement(5, 2)
JOB = Position(9, 1)
TASK = m.StoredFile("task-1", 3, 0x78AF5F94892F3950)

NAMED = [
    (o.GetIdleArchive(ID), m.GetArchive(ID, True, "\0idle")),
    (o.GetErasures(ID, with_sources=False), m.GetArchive(ID, True, "\0erasures")),
    (o.GetArchiveMembers(ID, False), m.GetArchive(ID, False, "\0members")),
    (o.ActivateArchiveAsAdmin(ID), m.RunArchive(ID, m.ArchiveRun(0, 0))),
    (o.ActivateArchiveAsGateway(ID), m.SetTopicPolicies(ID, ())),
    (o.EvictOffsets(ID, 12), m.RunArchive(ID, m.ArchiveRun(0, 12))),
    (o.EraseKeys(ID, ERASURES), m.RunArchive(ID, m.ArchiveRun(0, 0), PACKED_ERASURES)),
    (o.ReportErasures(ID, ERASURES), m.UpdateStreams(ID, m.StreamUpdates(), ERASURES)),
    (o.SetIdleArchive(ID, IDLE), m.SetArchive(ID, IDLE, ())),
    (o.SetArchivePlacement(ID, ON, PLACEMENT), m.SetArchive(ID, ON, (PLACEMENT,))),
    (o.EnableGateways(ID), m.ShapeStreams(ID, ())),
    (o.EnableRemoval(ID), m.RemoveStreams(ID, ())),
    (o.LookUpShapes(ID, ("a", "b"), True), m.GetShapes(ID, ("a", "b", ""))),
    (o.LookUpShapes(ID, (), True), m.GetShapes(ID, ("",))),
    (o.GetGroupInputs(ID, "g"), m.OpenGroup(ID, "g", (), None)),
    (o.HoldJobs(ID, "q.queue", JOB), m.OpenGroup(ID, "q.queue", (), JOB)),
    (o.PurgeJournal(ID, 2, FOLDER, 0), m.Scrub(ID, 2, FOLDER, False, (0,))),
    (o.ConfirmFilesDeleted(ID, 99, 0), m.ListArchiveFiles(ID, 99, (0,))),
    (
        o.FindLastArchived(ID, 99, 5, 8, ArchiveFilter([3], [6]).encode()),
        m.ReadArchive(ID, 99, 5, 8, 1, 2**63, (3, 2**32, 2**33 + 6)),
    ),
    (o.GetPartitionEnds(ID, 99), m.ReadPartition(ID, 99, 0, 0, 0, 0, 0)),
    (o.RunTaskStep(ID, 99, b"abc"), m.WriteArchiveFile(ID, 99, TASK, 0, b"abc", "")),
]

ONLY_RECEIVED = [
    (o.EnableConditions(ID), m.AllowMixedWriters(ID, "")),
    (o.EnableTenants(ID, 3, "root"), m.ChangeRights(ID, 3, (), "root")),
]

ORDINARY = [
    m.GetArchive(ID, True, ""),
    m.GetArchive(ID, True, "idle"),
    m.RunArchive(ID, m.ArchiveRun(1, 0)),
    m.UpdateStreams(ID, m.StreamUpdates()),
    m.SetArchive(ID, ON),
    m.SetTopicPolicies(ID, (m.TopicPolicy(1, 0, m.StreamPolicy()),)),
    m.ShapeStreams(ID, (m.ShapedStream("a", m.Shape(1, m.KeyHash.CRC32, False, 0)),)),
    m.RemoveStreams(ID, (m.NamedStream("a", 1),)),
    m.ChangeRights(ID, 3, (m.RightsChange("a"),), ""),
    m.AllowMixedWriters(ID, "a"),
    m.GetShapes(ID, ()),
    m.GetShapes(ID, ("a",)),
    m.OpenGroup(ID, "g", ("a",), None),
    m.Scrub(ID, 2, FOLDER, True),
    m.ListArchiveFiles(ID, 99),
    m.ReadArchive(ID, 99, 5, 8, 1, 0, None),
    m.ReadArchive(ID, 99, 5, 8, 1, 0, (3, 2**33 + 6)),
    m.ReadArchive(ID, 99, 5, 8, 1, 0, (2**32,)),
    m.ReadPartition(ID, 99, 1, 0, 0, 0, 0),
    m.WriteArchiveFile(ID, 99, m.StoredFile("task-2", 3, TASK.digest), 0, b"abc", ""),
    m.WriteArchiveFile(ID, 99, TASK, 0, b"abd", ""),
    m.GetCells(ID),
]


@pytest.mark.parametrize(("named", "wire"), NAMED, ids=[type(each).__name__ for each, _ in NAMED])
def test_named_request_is_sent_as_the_released_message_and_recovered_from_it(named, wire):
    assert named.to_wire() == wire
    sent = codec.encode(named.to_wire())
    received = codec.decode_body(sent.kind, sent.request, sent.epoch, sent.offset, sent.body)
    assert o.named_request(received) == named


@pytest.mark.parametrize(("named", "wire"), NAMED, ids=[type(each).__name__ for each, _ in NAMED])
def test_both_forms_need_the_same_role(named, wire):
    assert role_needed(named) is role_needed(wire)


@pytest.mark.parametrize(("named", "wire"), ONLY_RECEIVED)
def test_request_that_only_the_previous_release_sends_is_recovered(named, wire):
    assert o.named_request(wire) == named


@pytest.mark.parametrize("message", ORDINARY, ids=lambda each: type(each).__name__)
def test_message_without_a_special_value_is_unchanged(message):
    assert o.named_request(message) is message


def test_examples_cover_every_translation():
    examples = NAMED + ONLY_RECEIVED
    assert {type(named) for named, _ in NAMED} == set(m.members_of(o.NamedRequest))
    assert {type(wire) for _, wire in examples} == set(o.OVERLOADED) <= set(map(type, ORDINARY))


def heartbeat(number):
    return m.GroupHeartbeat(ID, "g", 1, 2, number, "", (), (), (), False)


def test_heartbeat_number_carries_bit_43_and_the_inputs_version():
    first = 2**43 + 2**32
    assert o.first_heartbeat_number(0) == first
    assert o.first_heartbeat_number(3) == o.first_heartbeat_number(2**19 + 3) == 3 * 2**44 + first
    numbers = 2**32 - 1, 3 * 2**44 + 2**32, first
    assert [o.knows_purge_versions(heartbeat(n)) for n in numbers] == [False, False, True]
    later = heartbeat(3 * 2**44 + 2**32 + 500)
    assert [o.has_inputs_version(later, v) for v in (2, 3, 2**19 + 3)] == [False, True, True]


@pytest.mark.parametrize(
    ("mapping", "nonce"), [(m.SlotMapping.STORED, 5), (m.SlotMapping.KEY, 2**63 + 5)]
)
def test_nonce_carries_the_mapping(mapping, nonce):
    assert o.reset_nonce(5, mapping) == nonce
    reset = m.ResetGroup(ID, "g", 1, m.RangeCursor(0, 1, 1, JOB), True, nonce)
    assert o.mapping_of_reset(reset) is mapping


def test_cell_name_says_that_policies_are_stored():
    plain, marked = m.Cell("topic-retention", 4, b"x"), m.Cell("idle-topic-retention", 4, b"x")
    assert o.with_policies_stored(plain) == marked
    assert (o.has_policies_stored(plain), o.has_policies_stored(marked)) == (False, True)


@pytest.mark.parametrize("more", [False, True])
def test_more_says_that_a_named_stream_is_deleted(more):
    assert o.guarded_found(ID, (), has_deleted=more) == m.GuardedAre(ID, (), more)
    assert o.has_deleted_stream(m.GuardedAre(ID, (), more)) is more


def test_accepted_asks_for_reports():
    plain, marked = (m.ArchiveIs(ID, 1, None, (), accepted) for accepted in (0, 1))
    assert o.with_reports_accepted(plain) == marked


def test_refusal_reports_a_full_disk():
    assert o.full_disk_report(ID, 3, 40) == m.Refused(ID, 3, 40, m.Reason(2))
    assert o.is_full_disk_report(m.Refused(ID, 3, 40, m.Reason(2)))
    assert not o.is_full_disk_report(m.Refused(ID, 3, 40, m.Reason(1)))


def test_newer_goal_is_the_hexadecimal_detail_of_a_cancelled_one():
    id_, detail = bytes(16), "838550" + "00" * 16 + "06820102f6000160"
    record = GoalRecord(Goal(id_, GoalKind.RETIRE_CHAIN, (1, 2)), GoalStatus.ACTIVE, "")
    wrapped = GoalRecord(Goal(id_, GoalKind.ADD_CHAIN, ()), GoalStatus.CANCELLED, detail)
    assert unwrap_from_status(wrapped) == record


def test_revision_0_is_an_idle_archive():
    assert ON.as_idle() == IDLE
    assert (IDLE.is_idle, ON.is_idle) == (True, False)


def test_tombstone_time_marks_a_policy_that_deletes_finished_records():
    stored = m.StreamPolicy(False, 60, 100, tombstones_s=2**62)
    assert m.StreamPolicy.until_finished(60, 100) == stored
    assert stored.deletes_finished
    assert not m.StreamPolicy(False, compacts=True, tombstones_s=2**62).deletes_finished


def test_topic_revision_of_stream_0_is_the_end_of_a_trim():
    stored = m.StreamState(0, start=50, topic_revision=40)
    assert m.StreamState(0, start=50).with_trimmed_until(40) == stored
    assert stored.trimmed_until == 40

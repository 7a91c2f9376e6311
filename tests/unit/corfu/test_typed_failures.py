"""Failures that callers tell apart by type, and the texts of other processes that they match."""

import argparse

import pytest
from msgspec import json

from corfu import codec
from corfu.backlog.counter import CountProblem
from corfu.errors import AccessError, CorruptionError, NotAppendedError
from corfu.messages import GroupRefusal, GroupRefused, Rejected, Rejection
from corfu.refusals import (
    ArchiveOffError,
    RetentionSetError,
    error_of,
    has_code,
    reports_full_disk,
    without_remedy,
)
from corfu.sequencer import server
from corfu.sequencer.paxos.storage import DamagedReplicaError
from corfu.sequencer.state.groups import GroupProblem, refusal_of
from corfu.sequencer.state.guarded import retention_refusal
from corfu.tools.cli.streams.group_options import warn_if_incomplete
from corfu.types import RequestId


def test_released_refusal_without_an_archive_has_its_own_exception():
    text = "the archive is off, and streams have no policies without it: see `corfu archive on`"
    error = error_of(Rejected(None, 1, Rejection.MALFORMED, text))
    assert (type(error), str(error)) == (ArchiveOffError, text)


def test_code_is_recognized_whatever_the_text():
    assert has_code(RetentionSetError, retention_refusal("t", "any remedy"))
    assert not has_code(RetentionSetError, "retention-set is a plain stream")


@pytest.mark.parametrize("problem", GroupProblem)
def test_group_problem_has_the_refusal_of_its_name_and_other_texts_are_malformed(problem):
    assert refusal_of(problem).name == problem.name
    assert refusal_of(problem.value) is GroupRefusal.MALFORMED


@pytest.mark.parametrize(
    ("kind", "has_advice"), [(DamagedReplicaError, True), (CorruptionError, False)]
)
def test_only_a_damaged_replica_is_advised_to_keep_its_folder(kind, has_advice):
    error = server._explain(argparse.Namespace(folder="data"), kind("snapshot", "replace it"))
    assert ("keep this folder" in str(error)) is has_advice


def test_only_an_unfinished_count_is_advised_to_take_longer(capsys):
    warn_if_incomplete("group g", CountProblem.UNFINISHED)
    warn_if_incomplete("group g", "the group was removed")
    first, second = capsys.readouterr().err.splitlines()
    assert first.endswith("raise --count-for to finish it")
    assert second.endswith("the group was removed")


def test_texts_of_other_processes():
    assert reports_full_disk(NotAppendedError("not appended in time: the disk of unit 2 is full"))
    assert not reports_full_disk(NotAppendedError("not appended in time: unit 2 is busy"))
    assert without_remedy(AccessError("the key was revoked: get one")) == "the key was revoked"
    assert without_remedy(AccessError("no key")) == "no key"


def test_typed_problems_are_sent_and_printed_as_their_texts():
    def encoded(text):
        return codec.encode(GroupRefused(RequestId(bytes(16), 1), GroupRefusal.NO_GROUP, text)).body

    assert encoded(GroupProblem.NO_GROUP) == encoded("the group has been removed")
    assert json.encode(CountProblem.UNFINISHED) == b'"the count is not finished"'

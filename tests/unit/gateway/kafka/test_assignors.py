"""Subscriptions, and the assignors that distribute partitions among members."""

import random

import pytest
from msgspec.structs import replace

from corfu.core.steps import finish
from corfu.gateway.kafka.rebalance.assignors import ASSIGNORS, assign
from corfu.gateway.kafka.rebalance.classic_encoding import read_assignment, write_assignment
from corfu.gateway.kafka.rebalance.subscriptions import TopicCatalog, TopicInfo, partitions_of
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import KafkaMember


def assigned(members, **sizes):
    catalog = TopicCatalog()
    catalog.refresh({name: TopicInfo(name.encode(), size) for name, size in sizes.items()}, ())
    targets = finish(assign(members, catalog))
    return [replace(each, target=targets[each.id]) for each in members]


@pytest.mark.parametrize("assignor", ASSIGNORS)
def test_every_wanted_partition_goes_to_one_subscriber_and_stays_there(assignor):
    rng, members = random.Random(1), []
    for step in range(300):
        sizes = {name: rng.randint(1, 12) for name in "tuvw"}
        new = KafkaMember(
            str(step), topics=rng.sample("tuvw", rng.randint(0, 4)), assignor=assignor
        )
        members = assigned([new, *(each for each in members if rng.random() < 0.8)], **sizes)
        wanted = {(t.encode(), n) for each in members for t in each.topics for n in range(sizes[t])}
        assert sorted(
            partition for each in members for partition in partitions_of(each.target)
        ) == sorted(wanted)
        assert assigned(members[::-1], **sizes) == members[::-1]
        for member in members:
            for topic in map(bytes.decode, member.target):
                assert topic in member.topics
                least = min(
                    len(partitions_of(each.target)) for each in members if topic in each.topics
                )
                assert assignor == "range" or len(partitions_of(member.target)) <= least + 1


def test_uniform_moves_only_what_the_new_member_gets():
    members = assigned([KafkaMember("0", topics=("t", "u"))], t=40, u=21)
    for count in range(2, 20):
        before = members
        members = assigned([*before, KafkaMember(str(count), topics=("t", "u"))], t=40, u=21)
        assert len(partitions_of(members[-1].target)) == 61 // count
        for old, new in zip(before, members, strict=False):
            assert partitions_of(new.target) <= partitions_of(old.target)


def test_range_gives_the_same_numbers_of_each_topic_by_instance_id():
    members = [KafkaMember(*ids, topics=("t", "u"), assignor="range") for ids in ("zA", "aB")]
    targets = [each.target for each in assigned(members, t=3, u=3)]
    assert targets == [{b"t": (0, 1), b"u": (0, 1)}, {b"t": (2,), b"u": (2,)}]


def test_costly_regex_is_matched_a_few_names_at_a_time_and_each_name_once():
    regex, catalog = "(a*)*(a|aa){1,200}7", TopicCatalog()
    topics = {f"{'a' * 240}{n}": TopicInfo(bytes([n]), 1) for n in range(100)}
    assert sum(iter(lambda: catalog.refresh(topics, [regex]), False)) > 20
    assert catalog.names(KafkaMember("", regex=regex)) == ["a" * 240 + "7"]
    assert not catalog.refresh(dict(topics), [regex])


@pytest.mark.parametrize("regex", ["[", r"(a)\1", r"\pL{1000}"])
def test_regex_that_is_malformed_or_too_large_is_refused(regex):
    with pytest.raises(RefusedError) as refused:
        TopicCatalog().refresh({}, [regex])
    assert refused.value.code is Code.INVALID_REGULAR_EXPRESSION


def test_assignment_that_is_cut_short_is_refused():
    whole = write_assignment({"t": [1, 2]})
    assert whole.hex() == "0000" + "00000001000174" + "000000020000000100000002" + "ffffffff"
    for end in range(1, len(whole)):
        with pytest.raises(RefusedError):
            read_assignment(whole[:end])

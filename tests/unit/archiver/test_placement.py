"""The owners of files, and the leader's choice of members."""

from collections import Counter

import pytest
from msgspec.structs import replace

from corfu.archiver.files.manifest import key_index_name
from corfu.archiver.files.placement import FilePlacement
from corfu.messages import ArchiveMember, ArchivePlacement
from corfu.sequencer.leader.archive_members import next_members
from corfu.types import Address

NAMES = [f"{0:016x}-{1:012}-{digest:016x}.data" for digest in range(600)]


def members(zones):
    return tuple(
        ArchiveMember(bytes([n]) * 16, n, Address(f"m{n}", 9900), zone.strip(), f"m{n}")
        for n, zone in enumerate(zones)
    )


def owners(of):
    placement = FilePlacement(ArchivePlacement(1, 3, tuple(of)))
    return [{id_[0] for id_ in placement.owners(name)} for name in NAMES]


@pytest.mark.parametrize("zones", [" " * 6, "abcabc", "ababab"])
def test_six_archivers_store_half_each_and_a_seventh_moves_only_its_share(zones):
    before, after = owners(members(zones)), owners(members(zones + zones[0]))
    assert max(Counter(n for each in before for n in each).values()) < 0.56 * len(NAMES)
    assert all({zones[n] for n in each} == set(zones) and len(each) == 3 for each in before)
    assert {n for old, new in zip(before, after, strict=True) for n in new - old} == {6}


def test_copies_in_one_zone_are_on_different_machines():
    shared = [replace(each, machine=f"m{each.seed % 3}") for each in members("aaaaaa")]
    assert all({n % 3 for n in each} == {0, 1, 2} for each in owners(shared))


def test_ranking_is_the_documented_one_and_includes_the_key_index():
    placement = FilePlacement(ArchivePlacement(1, 3, members("abcabc")))
    assert [id_[0] for id_ in placement.ranking(NAMES[1])] == [4, 2, 0, 1, 3, 5]
    assert placement.owners(key_index_name(NAMES[1])) == placement.owners(NAMES[1])


def test_expired_member_stays_while_too_few_others_run():
    all_four = members("abcd")
    placement, expired = ArchivePlacement(1, 3, all_four), {all_four[3].id}
    assert next_members(placement, all_four[:3], ()) == all_four
    assert next_members(placement, all_four[:2], expired) == all_four
    assert next_members(placement, all_four[:3], expired) == all_four[:3]


def test_empty_folder_at_the_same_address_inherits_the_files():
    a, b = members("ab")
    placement, new = ArchivePlacement(1, 1, (a, b)), replace(b, id=b"n" * 16, seed=0)
    assert next_members(placement, [a, b, new], ()) == (a, b)
    assert next_members(placement, [a, new], ()) == (a, replace(new, seed=b.seed))

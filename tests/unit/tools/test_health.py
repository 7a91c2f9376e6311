"""What is said about a cluster from its replicas' answers."""

from __future__ import annotations

from dataclasses import replace as replace_fields

from msgspec.structs import replace

from corfu.cluster.layout import Segment, Unit
from corfu.cluster.placement import location_counters
from corfu.health.capacity import usage_remarks
from corfu.health.checks import assess
from corfu.health.load import overloads
from corfu.health.problems import ProblemCode
from corfu.health.status import Probes
from corfu.health.summary import (
    leader_of,
)
from corfu.messages import NO_FINDINGS, ArchiverInfo, RebuildStatus, ReplicaFindings, ReplicaStatus
from corfu.tools.cli.cluster.status import zone_lines
from corfu.types import NO_INCARNATION, Address, Epoch, Offset, UnitId
from tests.health import status_with, texts
from tests.unit.tools.cli.reports.archive_reports import report
from tests.unit.tools.statuses import (
    ASKED,
    HEALTHY,
    LAYOUT,
    REPLICAS,
    UNITS,
    status_reply,
    unit_status,
)


def test_assess_of_a_healthy_cluster_finds_nothing() -> None:
    health = assess(ASKED, HEALTHY)
    assert health.problems == ()
    assert health.leader is HEALTHY[0]


def test_assess_without_leader_or_replica_says_so() -> None:
    answers = [replace(status_reply(each), leader_heard_ms=5000) for each in (2, 3)]
    problems = texts(assess(ASKED, answers).problems)
    assert any("no replica leads" in problem for problem in problems)
    assert any("replica 1" in problem and "does not answer" in problem for problem in problems)


def test_assess_with_a_leader_that_has_no_epoch_yet_names_it() -> None:
    elected = replace(HEALTHY[0], granting=False)
    problems = texts(assess(ASKED, [elected, *HEALTHY[1:]]).problems)
    assert any("replica 1 leads, and has no epoch" in problem for problem in problems)
    assert not any("no replica leads" in problem for problem in problems)


def test_vacancy_is_reported_whether_or_not_the_leader_grants_tokens() -> None:
    findings = ReplicaFindings(vacancies=(4,))
    for granting in (True, False):
        health = assess(ASKED, [replace(HEALTHY[0], granting=granting)])
        assert (
            "replica 4 was removed by a recovery"
            in texts(status_with(health, findings=findings).problems)[-1]
        )


def test_assess_of_a_unit_in_trouble_names_it() -> None:
    troubles = [
        {"heard_ms": None},
        {"heard_ms": 5000},
        {"restarted": True},
        {"doubt": True},
        {"frozen": True},
        {"epoch": Epoch(3)},
        {"free_bytes": 100 << 20},
    ]
    for trouble in troubles:
        units = (replace(unit_status(UNITS[0]), **trouble), unit_status(UNITS[1]))  # type: ignore[arg-type]
        problems = texts(assess(ASKED, [replace(HEALTHY[0], units=units), *HEALTHY[1:]]).problems)
        assert len(problems) == 1, trouble
        assert "storage unit 1" in problems[0]


def test_server_that_can_make_no_journal_file_is_named_with_the_reason() -> None:
    health = assess(ASKED, HEALTHY)
    why = {REPLICAS[1].address: "Read-only file system", UNITS[0].address: "Too many open files"}
    replica, unit = texts(status_with(health, refused=why).problems)
    assert replica.startswith(f"replica 2 at {REPLICAS[1].address} cannot make a new journal file")
    assert "(Read-only file system)" in replica
    assert unit.startswith(f"storage unit 1 at {UNITS[0].address} cannot make a new journal file")
    assert "(Too many open files)" in unit


def test_assess_of_a_chain_that_is_gone_says_what_goes_on_and_what_ends_it() -> None:
    chains = ((UnitId(1),), (UnitId(2),))
    layout = replace(LAYOUT, segments=(Segment(Offset(0), None, chains),))
    units = (unit_status(UNITS[0]), replace(unit_status(UNITS[1]), heard_ms=5000))
    answer = replace(
        HEALTHY[0], layout=layout, units=units, wanted_replicas=1, closed_until=Offset(90)
    )
    gone, silent = texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)
    assert "appends go to the other chains only" in gone
    assert gone.endswith("corfu chain abandon 2")
    assert "silent" in silent
    # A leader that has to make an epoch first cannot.
    waiting = replace(answer, granting=False)
    gone = texts(assess(ASKED, [waiting, *HEALTHY[1:]]).problems)[1]
    assert "appends are not taken" in gone
    # Nobody needs it but who reads what it holds.
    closed = Segment(Offset(0), Offset(90), chains), Segment(Offset(90), None, chains[:1])
    old = replace(answer, layout=replace(layout, segments=closed))
    gone = texts(assess(ASKED, [old, *HEALTHY[1:]]).problems)[0]
    assert "unit 2, a whole chain, does not answer: what it holds cannot be read. Start it" in gone


def test_assess_of_a_spare_that_was_in_an_epoch_before_finds_nothing() -> None:
    """It has restarted, and no epoch is made for it before it gets a place."""
    spare = replace(unit_status(UNITS[0]), unit=UnitId(3), restarted=True, epoch=Epoch(2))
    answer = replace(HEALTHY[0], units=(*HEALTHY[0].units, spare))
    assert assess(ASKED, [answer, *HEALTHY[1:]]).problems == ()


def test_assess_of_short_chains_and_lost_offsets_says_so() -> None:
    short = replace(LAYOUT, segments=(Segment(Offset(0), None, ((UnitId(1),),)),), units=UNITS[:1])
    answer = replace(HEALTHY[0], layout=short, pending_epoch=Epoch(5), units=HEALTHY[0].units[:1])
    problems = texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)
    assert problems[0] == "epoch 5 is being made"
    assert problems[1].startswith("chain 0 has 1 units instead of 2: start the units that left ")


def test_assess_of_short_chains_says_that_spares_are_to_join() -> None:
    short = replace(LAYOUT, segments=(Segment(Offset(0), None, ((UnitId(1),),)),), units=UNITS[:1])
    answer = replace(HEALTHY[0], layout=short)
    problems = texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)
    assert problems == ("chain 0 has 1 units instead of 2: spares join in some seconds",)


def test_assess_of_a_callers_old_address_is_a_remark() -> None:
    """A replica was replaced, and the caller names the old one: the cluster lacks nothing."""
    old = Address("127.0.0.1", 9009)
    health = assess((*ASKED[:2], old), HEALTHY)
    assert health.problems == ()
    (remark,) = texts(health.remarks)
    assert str(old) in remark
    assert remark.endswith(",".join(map(str, ASKED)))
    assert [replica.address for replica in health.replicas] == list(ASKED)


def test_assess_of_an_abandoned_chain_tells_what_is_lost_above_the_trim_mark() -> None:
    closed = Segment(Offset(0), Offset(90), ((), (UnitId(1), UnitId(2))))
    opened = Segment(Offset(90), None, ((UnitId(1), UnitId(2)),))
    layout = replace(LAYOUT, segments=(closed, opened))
    answer = replace(HEALTHY[0], layout=layout, trim_mark=Offset(30))
    problems = texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)
    assert problems == ("lost: offsets 30 to 89, those of chain 0 of 2, which was abandoned",)
    # It never comes back: that is no reason to leave the servers alone.
    assert assess(ASKED, [answer, *HEALTHY[1:]]).missing == ()
    assert assess(ASKED, [answer, *HEALTHY[2:]]).missing != ()
    trimmed = replace(answer, trim_mark=Offset(90))
    assert assess(ASKED, [trimmed, *HEALTHY[1:]]).problems == ()


def test_leader_of_two_that_say_so_is_the_newer_epochs() -> None:
    newer = replace(status_reply(2, granting=True), layout=replace(LAYOUT, epoch=Epoch(5)))
    assert leader_of([HEALTHY[0], newer]) is newer
    assert leader_of([status_reply(3)]) is None


SPARE = unit_status(Unit(UnitId(7), NO_INCARNATION, Address("127.0.0.9", 9107)))


def _placed(*spares, repairs=1, findings=NO_FINDINGS, zones=None, **others):
    """Assess a chain on one machine with these spares."""
    answer = replace(HEALTHY[0], units=(*HEALTHY[0].units, *spares), **others)
    counts = {each.address: {"placement_repair": repairs} for each in REPLICAS}
    for unit in answer.units:
        zone = (zones or {}).get(unit.unit)
        counts[unit.address] = {"compiled": 1, **location_counters(zone, None)}
    return status_with(assess(ASKED, [answer, *HEALTHY[1:]]), counts, findings)


def test_copies_on_one_machine_are_a_problem_only_if_the_cluster_could_do_better():
    health = _placed(SPARE)
    (problem,) = texts(health.problems)
    assert problem.startswith("chain 0 has units 1 and 2 on one machine, 127.0.0.1: the cluster")
    assert health.texts(ProblemCode.CHAIN_MISPLACED) == [problem]
    for health in (
        _placed(),
        _placed(replace(SPARE, heard_ms=9000)),
        _placed(SPARE, drained=(UnitId(7),)),
        _placed(replace(SPARE, address=Address("127.0.0.1", 9107))),
    ):
        assert (health.texts(ProblemCode.CHAIN_MISPLACED), texts(health.remarks)) == ([], ())


def test_zones_are_listed_and_a_unit_without_one_is_reported():
    health = _placed(SPARE, zones={1: "a", 2: "a"})
    assert zone_lines(health) == ["zone a: units 1, 2"]
    assert "start unit 7 with --zone" in texts(health.remarks)[0]


def test_move_that_lacks_disk_space_names_the_unit():
    findings = ReplicaFindings(placement_bytes_needed=((7, 5 * 10**9),))
    assert (
        "no copy can move until unit 7 has 5"
        in texts(_placed(SPARE, findings=findings).problems)[0]
    )


def test_placement_that_the_cluster_will_not_repair_is_only_a_remark():
    pinned = ReplicaFindings(pinned=(1, 2))
    for health, text in (
        (_placed(SPARE, repairs=0), "repair_placement=false"),
        (_placed(SPARE, repairs=0), ", or run corfu unit replace 2 7"),
        (_placed(SPARE, findings=pinned), "an operator chose its units"),
    ):
        (remark,) = texts(health.remarks)
        assert text in remark
        assert health.problems == ()


def test_small_socket_buffers_are_reported_once_with_the_remedy():
    health = assess(ASKED, HEALTHY)
    counts = {each.address: {"receive_buffer_bytes": 212_992} for each in UNITS}
    (remark,) = texts(status_with(health, counts).remarks)
    assert "servers at 127.0.0.1 have" in remark
    assert "net.core.rmem_max=8388608" in remark
    counts = {UNITS[0].address: {"receive_buffer_bytes": 4 << 20}, UNITS[1].address: {}}
    assert status_with(health, counts).remarks == ()


def test_drained_unit_that_was_switched_off_is_no_problem() -> None:
    spare = replace(unit_status(Unit(UnitId(7), NO_INCARNATION, UNITS[0].address)), heard_ms=9000)

    def problems(**others: object) -> tuple[str, ...]:
        answer = replace(HEALTHY[0], units=(*HEALTHY[0].units, spare), **others)
        return texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)

    assert "storage unit 7" in problems()[0]
    assert problems(drained=(UnitId(7),)) == ()
    # What a chain still has is missed, drained or not.
    silent = replace(HEALTHY[0].units[0], heard_ms=9000)
    answer = replace(HEALTHY[0], units=(silent, HEALTHY[0].units[1]), drained=(silent.unit,))
    assert "storage unit 1" in texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)[0]


def with_slow(health, answer_s, commit_s):
    counts = {at: {"commit_us": round(1e6 * took_s)} for at, took_s in commit_s.items()}
    return status_with(health, counts, probes=Probes(answer_s=answer_s))


def test_unit_that_answers_much_later_than_others_is_told() -> None:
    health = assess(ASKED, HEALTHY)
    one, two = (unit.address for unit in UNITS)
    (remark,) = texts(with_slow(health, {one: 0.2, two: 0.001}, {}).remarks)
    assert remark.startswith(f"storage unit 1 at {one} answers in 200 ms, others in 1 ms")
    (remark,) = texts(with_slow(health, {}, {one: 0.002, two: 0.08}).remarks)
    assert remark.startswith(f"storage unit 2 at {two} writes to its disk in 80 ms, others in 2 ms")
    alone = replace(LAYOUT.segments[-1], chains=((UnitId(1),),))
    without = replace(LAYOUT, segments=(*LAYOUT.segments[:-1], alone))
    drained = assess(ASKED, [replace(each, layout=without) for each in HEALTHY])
    assert texts(with_slow(drained, {}, {one: 0.002, two: 0.08}).remarks) == texts(drained.remarks)
    # All are far away, or nobody can tell.
    for usual in ({one: 0.2, two: 0.1}, {one: 0.04, two: 0.001}, {one: 0.2}, {}):
        assert with_slow(health, usual, usual).remarks == ()


def test_several_slow_disks_are_named_without_the_advice_to_drain() -> None:
    one, two = (unit.address for unit in UNITS)
    (remark,) = texts(
        with_slow(assess(ASKED, HEALTHY), {one: 2.0, two: 0.01}, {one: 2.0, two: 0.3}).remarks
    )
    assert remark.startswith("the disks of unit 1 (2.0 s), unit 2 (0.3 s) are slow")
    assert "drain" not in remark


def test_rebuild_that_has_copied_all_waits_to_join() -> None:
    copied = RebuildStatus(UnitId(2), Offset(0), Offset(100), Offset(100))
    begun = replace(copied, reached=Offset(20))
    answer = replace(HEALTHY[0], rebuilds=(copied, begun))
    problems = texts(assess(ASKED, [answer, *HEALTHY[1:]]).problems)
    assert problems == (
        "unit 2 has copied offsets 0 to 99, and joins their chain in some seconds",
        "unit 2 is being rebuilt: offsets 0 to 99, 20 %",
    )


def test_disk_is_noted_from_60_percent_on_with_what_holds_it():
    def notes(free_gb, log_gb, *archivers):
        sizes = {"disk_bytes": 100, "disk_free_bytes": free_gb, "journal_bytes": log_gb}
        counts = {unit.address: {name: gb * 10**9 for name, gb in sizes.items()} for unit in UNITS}
        counts[ASKED[0]] = {"retention_s": 7200}
        archive = replace_fields(report(), archivers=archivers)
        return texts(usage_remarks(status_with(assess(ASKED, HEALTHY), counts, archive=archive)))

    assert notes(41, 25) == ()
    (note,) = notes(40, 25)
    assert note == (
        "the disk of units 1, 2 at 127.0.0.1 is 60 % full; the log takes 50 GB of its 100 GB, and "
        "keeps the last 2 h: keep less (corfu retention set), or enlarge it"
    )
    assert "most of it is other files" in notes(10, 1)[0]
    archiver = ArchiverInfo(bytes(16), Address("127.0.0.1", 1), "", 1, 0, 80 * 10**9, 0, "")
    assert "the log takes 82 GB" in notes(10, 1, archiver)[0]


def test_server_with_a_late_event_loop_or_queued_reads_is_overloaded_but_healthy():
    health, (one, two) = assess(ASKED, HEALTHY), (unit.address for unit in UNITS)
    counts = {
        ASKED[0]: {"loop_delay_us": 700_000},
        one: {"loop_delay_us": 4000, "reads_queued": 1200, "read_wait_us": 2_000_000},
        two: {"loop_delay_us": 4000, "reads_queued": 3, "read_wait_us": 10_000},
    }
    found = status_with(health, counts)
    assert (texts(found.problems), overloads(found).keys()) == ((), {ASKED[0], one})
    assert "is overloaded: its event loop runs up to 0.7 s late" in texts(found.remarks)[0]
    assert (
        f"unit 1 at {one} is overloaded: 1,200 reads are queued for 2.0 s"
        in texts(found.remarks)[1]
    )


def test_unit_that_answers_probes_late_is_overloaded_and_not_silent():
    silent = replace(HEALTHY[0].units[0], heard_ms=3000)
    health = assess(ASKED, [replace(HEALTHY[0], units=(silent, HEALTHY[0].units[1])), *HEALTHY[1:]])
    assert any("has been silent" in each for each in texts(health.problems))
    found = status_with(health, findings=ReplicaFindings(late_reply_us=((1, 3_000_000),)))
    assert not any("silent" in each for each in texts(found.problems))
    assert any(
        "is overloaded: it answers probes up to 3.0 s late" in each
        for each in texts(found.problems)
    )


def test_late_probe_replies_are_blamed_on_the_cpu_only_if_the_event_loop_is_late():
    health, one = assess(ASKED, HEALTHY), UNITS[0].address

    def remark(loop_delay_us, commit_s):
        counts = {one: {"loop_delay_us": loop_delay_us, "commit_us": round(1e6 * commit_s)}}
        findings = ReplicaFindings(late_reply_us=((1, 4_000_000),))
        return texts(status_with(health, counts, findings).remarks)[0]

    assert "has a slow disk: it answers probes up to 4.0 s late. Check the" in remark(4000, 2.0)
    assert "Check its disk and network" in remark(4000, 0.001)
    assert "Give it more CPU" in remark(2_000_000, 2.0)


def test_chain_of_late_units_is_not_offered_for_abandonment():
    units = tuple(replace(unit_status(each), heard_ms=5000) for each in UNITS)
    health = assess(ASKED, [replace(HEALTHY[0], units=units), *HEALTHY[1:]])
    findings = ReplicaFindings(late_reply_us=tuple((each.id, 4_000_000) for each in UNITS))
    assert "chain abandon" in str(status_with(health, findings=findings).problems)
    counts = {each.address: {"loop_delay_us": 4000, "commit_us": 2_000_000} for each in UNITS}
    problems = texts(status_with(health, counts, findings).problems)
    assert ["has a slow disk" in each for each in problems] == [True] * len(UNITS)


def test_assess_reports_replicas_that_answer_but_do_not_vote() -> None:
    unheard = ReplicaStatus(2, bytes(16), ASKED[1], heard_ms=9000)
    answers = replace(HEALTHY[0], replicas=(unheard,)), HEALTHY[1], replace(HEALTHY[2], votes=False)
    second, third = texts(assess(ASKED, answers).missing)
    assert "replica 2 at 127.0.0.1:9002 runs, but has not answered the leader" in second
    assert "replica 3 at 127.0.0.1:9003 does not vote" in third


def test_assess_advises_to_replace_a_replica_that_leads_alone() -> None:
    unheard = (ReplicaStatus(2, bytes(16), ASKED[1], heard_ms=9000),)
    alone = replace(HEALTHY[1], role=HEALTHY[0].role, replicas=unheard)
    (problem,) = texts(
        assess(ASKED, (replace(HEALTHY[0], replicas=unheard), alone, HEALTHY[2])).missing
    )
    assert "restored: stop it, and run corfu sequencer replace 2" in problem


def test_slow_disk_is_a_problem_that_does_not_prevent_a_drain():
    status = assess(ASKED, HEALTHY)
    findings = ReplicaFindings(slow_commit_us=((status.best.units[0].unit, 90_000),))
    status = status_with(status, findings=findings)
    assert [each.code.label for each in status.problems] == ["disk_degraded"]
    assert status.missing == ()

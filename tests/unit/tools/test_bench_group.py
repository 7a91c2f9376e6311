"""What `corfu bench group` counts as a fault."""

from corfu.tools.lab.bench.commands.group import KEYS, Handled, faults


def test_only_what_a_killed_worker_had_may_come_again():
    handled = [Handled(1.0, 0, worker=3), Handled(2.0, 0, worker=4)]
    assert not any(faults(handled, 1, killed=3).values())
    assert faults(handled, 1, killed=4)["twice"] == 1


def test_records_that_lack_or_overtake_their_key_are_counted():
    handled = [Handled(1.0, KEYS, 0), Handled(2.0, 1, 0), Handled(3.0, 0, 0)]
    assert faults(handled, 5, None) == {"missing": 2, "out_of_order": 1, "twice": 0}

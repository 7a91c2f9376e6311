"""Fault counting in `corfu bench group`."""

from corfu.tools.lab.bench.commands.group import KEYS, Delivery, count_faults


def test_only_records_of_a_killed_worker_may_be_redelivered():
    deliveries = [Delivery(1.0, 0, worker=3), Delivery(2.0, 0, worker=4)]
    assert not any(count_faults(deliveries, 1, killed=3).values())
    assert count_faults(deliveries, 1, killed=4)["twice"] == 1


def test_missing_and_reordered_records_are_counted():
    deliveries = [Delivery(1.0, KEYS, 0), Delivery(2.0, 1, 0), Delivery(3.0, 0, 0)]
    assert count_faults(deliveries, 5, None) == {"missing": 2, "out_of_order": 1, "twice": 0}

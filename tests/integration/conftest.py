"""Selects integration tests by run size, and removes each test's journals but not its logs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.running import remove_journals
from tests.size import SIZE

FIRST = {
    "test_append_from_a_pipe_appends_each_line_as_it_arrives",
    "test_append_then_read_gives_the_same_lines",
    "test_append_through_a_stateful_firewall_is_acknowledged",
    "test_bit_flip_in_a_stopped_units_journal_is_reported_and_repaired",
    "test_cluster_continues_after_a_clean_shutdown",
    "test_commands_without_a_running_cluster_time_out",
    "test_dev_with_a_command_exits_with_its_status_and_leaves_no_process",
    "test_dev_with_keys_admits_only_clients_with_a_key",
    "test_leader_killed_during_appends_loses_nothing",
    "test_librdkafka_produces_and_a_group_and_corfu_read_get_it",
    "test_network_that_loses_and_duplicates_datagrams_does_no_harm",
    "test_output_that_cannot_be_written_is_one_line_and_status_5",
    "test_reader_that_pauses_beyond_the_timeout_gets_all_records",
    "test_status_reports_a_healthy_cluster",
    "test_text_has_a_table_of_figures_and_one_of_processes",
    "test_permanently_killed_unit_is_replaced_by_a_spare",
    "test_records_submitted_just_before_exit_are_appended",
}
"""The tests that `make test` runs, one of each kind. All others are marked `more`."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that are not in `FIRST`, so that the small size skips them.

    The middle size adds every sixth of the other tests in each file. It is limited because each
    test starts a cluster, which takes longer than the test itself.
    """
    seen: Counter[Path] = Counter()
    for item in items:
        own = item.nodeid.startswith("tests/integration/")
        if own and getattr(item, "originalname", item.name) not in FIRST:
            item.add_marker("more")
            if SIZE == "middle" and seen[item.path] % 6:
                item.add_marker("long")
            seen[item.path] += 1


@pytest.fixture(autouse=True)
def _journals_removed(tmp_path: Path) -> Iterator[None]:
    yield
    remove_journals(tmp_path)

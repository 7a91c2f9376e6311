"""The commands and the console do not apply a plan whose subject has changed since."""

import asyncio
from types import SimpleNamespace

import pytest

from corfu.refusals import PlanOutdatedError
from corfu.tools.cli.cluster import goals
from corfu.tools.cli.cluster.unit import unit
from corfu.tools.cli.common import common_options
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.streams import group_options, stream_deletion, table
from corfu.tools.console.actions import ActionRunner, Drain
from tests.integration.running import eventually, json_of, output_of, small_cluster

pytestmark = [pytest.mark.more, pytest.mark.processes, pytest.mark.rule("changes-name-revision")]


def test_plan_is_refused_after_another_operator_has_changed_its_unit(tmp_path, monkeypatch):
    def states():
        return {each["id"]: each["state"] for each in json_of(running, "unit", "ls")}

    def interfere(*_, **__):
        output_of(running, "unit", "drain", 2)
        output_of(running, "unit", "drain", 2, "--undo")

    async def confirm_late():
        actions = ActionRunner(SimpleNamespace(cluster=running.cluster), lambda _: None)
        await actions.plan(Drain(2), "ann")
        await asyncio.to_thread(interfere)
        await actions.plan(Drain(2), "bob")
        action = actions.begin(Drain(2), "ann")
        await asyncio.gather(*actions._tasks)
        return action

    with small_cluster(tmp_path, "--no-archive", chains=1, replicas=1, spares=1) as running:
        eventually(states, lambda found: found.get(2) == "spare")
        monkeypatch.setattr(goals, "_print_plan", interfere)
        with pytest.raises(PlanOutdatedError, match="has changed unit 2"):
            unit.main(["drain", "2", "--cluster", running.cluster], standalone_mode=False)
        assert "has changed unit 2" in asyncio.run(confirm_late()).message
        assert states()[2] == "spare"


def test_confirmed_drop_keeps_a_table_or_stream_that_was_created_again(tmp_path, monkeypatch):
    def replace_table(*_):
        output_of(running, "table", "drop", "t")
        output_of(running, "table", "put", "t", "key", "new")

    def replace_stream(*_):
        output_of(running, "stream", "drop", "s")
        output_of(running, "append", "--stream", "s", records)

    records = tmp_path / "records"
    records.write_text("record\n")
    monkeypatch.setattr(common_options, "on_terminal", lambda: True)
    monkeypatch.setattr(group_options, "confirm_or_fail", replace_table)
    monkeypatch.setattr(stream_deletion, "confirm_or_fail", replace_stream)
    with small_cluster(tmp_path / "cluster", "--archive", chains=1, replicas=1) as running:
        output_of(running, "table", "put", "t", "key", "old")
        with pytest.raises(PlanOutdatedError, match="created again"):
            table.drop.main(["t", "--cluster", running.cluster], standalone_mode=False)
        assert output_of(running, "table", "get", "t", "key").strip() == "new"

        output_of(running, "append", "--stream", "s", records)
        with pytest.raises(CommandError, match="changed the stream's policy") as refused:
            stream_deletion.drop.main(["s", "--cluster", running.cluster], standalone_mode=False)
        assert refused.value.status is Status.NO
        assert output_of(running, "read", "--stream", "s").strip() == "record"

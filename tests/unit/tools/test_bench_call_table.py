"""Every public call and data command has a workload in `corfu bench calls`."""

import inspect
import shlex
from collections import Counter

import click

import corfu
import corfu.sync
from corfu.tools.cli.command_list import SECTIONS
from corfu.tools.cli.main import cli
from corfu.tools.lab.bench.call_data import PER_KEY, DataSet
from corfu.tools.lab.bench.call_sample import Sample
from corfu.tools.lab.bench.call_table import WORKLOADS

VALUES = {"AccessKey", "ArrowScan", "Batch", "Record", "StreamRecord"}
"""The public classes whose methods only convert what another call has returned."""

ADMINISTRATION = {"retention", "archive", "backup", "mirror", "dict"}
"""The commands of the section "Records" that are no data commands."""

CALLS = [each for each in WORKLOADS if each.runs_with("async")]
COMMANDS = [each for each in WORKLOADS if each.runs_with("command")]
DATA = DataSet("127.0.0.1:9", 1000, corfu.Position(7, 0), 0.0)


def public_calls(module):
    """Yield a module's functions and methods, with the class names of the async API."""
    for name in set(module.__all__) - VALUES:
        value = getattr(module, name)
        if inspect.isfunction(value):
            yield name
        elif inspect.isclass(value) and not issubclass(value, BaseException):
            for method, _ in inspect.getmembers(value, inspect.isfunction):
                if not method.startswith("_"):
                    yield f"{name.removeprefix('Sync')}.{method}"


def commands_below(command, path):
    if not isinstance(command, click.Group):
        return {path: command}
    context, found = click.Context(command), {}
    for name in command.list_commands(context):
        found |= commands_below(command.get_command(context, name), (*path, name))
    return found


def test_every_public_call_has_a_workload():
    named = {name for w in CALLS for name in (w.name.split()[0], *w.uses)}
    assert named == {*public_calls(corfu), *public_calls(corfu.sync)}


def test_every_data_command_has_a_workload_with_valid_arguments():
    commands, used = {}, set()
    for name in SECTIONS["Records"].keys() - ADMINISTRATION:
        commands |= commands_below(cli.get_command(click.Context(cli), name), (name,))
    for workload in COMMANDS:
        words = shlex.split(workload.action.format(s=Sample(DATA, 1)))
        (path,) = (path for path in commands if tuple(words[: len(path)]) == path)
        commands[path].make_context("corfu", [*words[len(path) :], "--cluster", DATA.address])
        used.add(path)
    assert used == commands.keys()


def test_workloads_of_one_interface_have_distinct_names():
    for workloads in (CALLS, COMMANDS):
        assert max(Counter(each.name for each in workloads).values()) == 1


def test_samples_read_other_keys_that_exist():
    samples = [Sample(DATA, number) for number in range(20)]
    assert len({each.key for each in samples}) == len({each.row for each in samples}) == 20
    assert max(each.key for each in samples) < f"user-{DATA.records // PER_KEY:09}"
    assert max(max(each.row, *each.rows) for each in samples) < f"user-{DATA.records:09}"

"""The limits that seeds lower: the table, its effect, and its place in reports."""

import ast
import re
import shlex
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
from click.testing import CliRunner

from corfu.formats import conditions
from corfu.sequencer.handlers import relay
from corfu.sequencer.paxos import replication
from corfu.tools.lab.sim import simulate_command
from corfu.tools.lab.sim.limits import (
    LIMITS,
    draw_limits,
    find_constant,
    lowered_limits,
)
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import SeedReport
from corfu.tools.lab.sim.shrink import shrink
from corfu.tools.lab.sim.world import World

ROOT = Path(__file__).parents[3]
CONSTANTS = [name for name in LIMITS if not name.islower()]
HASHES = "messages.transactions.CONDITION_HASHES_MAX=16"

PYTHON_ONLY = frozenset(
    (
        "formats.reducer.MIXED_BYTES_MIN",
        "link.receive_buffers.SMALL_BUFFER_BURST_BYTES_MAX",
        "storage_units.handlers.reads.UNREPORTED_MAX",
        "storage_units.handlers.selection.BLOCK_OFFSETS_MIN",
        "storage_units.handlers.selection.REDUCING_US_MAX",
        "messages.transactions.CONDITION_HASHES_MAX",
        "sequencer.handlers.open_tokens.WEIGHT_MAX",
        "storage_units.handlers.selection.LISTED_MAX",
        "storage_units.storage.confirmations.EARLY_NOTICES_MAX",
        "storage_units.storage.recent_streams.TOKENS_MAX",
    )
)
"""Limits of which the fast path has a copy that keeps its value.

The two need not agree: the fast path then only accepts, keeps or sends more than its fallback.
"""


def test_limits_exist_and_their_choices_are_below_their_defaults():
    for name, values in LIMITS.items():
        group, _, field = name.partition(".")
        place = find_constant(name) if name in CONSTANTS else (getattr(Options(), group), field)
        assert max(values) < getattr(*place), name


def names_read_on_import(node):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        node = node.args
    if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load):
        yield node.id if isinstance(node, ast.Name) else node.attr
    for child in ast.iter_child_nodes(node):
        yield from names_read_on_import(child)


@pytest.mark.more
def test_constants_are_read_only_at_run_time():
    places = [(constant, getattr(m, constant)) for m, constant in map(find_constant, CONSTANTS)]
    for path, module in list(sys.modules.items()):
        if path.startswith("corfu."):
            held = {constant for constant, value in places if vars(module).get(constant) is value}
            if held:
                tree = ast.parse(Path(module.__file__).read_text())
                assert not held.intersection(names_read_on_import(tree)), path


def test_constants_that_rust_repeats_are_declared():
    source = "".join(file.read_text() for file in (ROOT / "corfu/fastpath/src").rglob("*.rs"))
    in_rust = set(re.findall(r"const (\w+):", source))
    # These names have another meaning in Rust.
    in_rust -= {"ITEMS_MAX", "LIST_BYTES"}
    assert {name for name in CONSTANTS if name.rpartition(".")[2] in in_rust} == PYTHON_ONLY


def test_constant_is_lowered_and_restored_in_the_modules_that_import_it(monkeypatch):
    late = ModuleType("corfu.late")
    late.__file__ = conditions.__file__
    with lowered_limits(Options(limits=(HASHES,))):
        assert conditions.CONDITION_HASHES_MAX == 16
        late.CONDITION_HASHES_MAX = conditions.CONDITION_HASHES_MAX
        monkeypatch.setitem(sys.modules, late.__name__, late)
    assert conditions.CONDITION_HASHES_MAX == late.CONDITION_HASHES_MAX == 4096


def test_other_constant_with_the_same_name_and_value_is_unchanged(monkeypatch):
    monkeypatch.setattr(relay, "_UNANSWERED_MAX", before := replication._UNANSWERED_MAX)
    with lowered_limits(Options(limits=("sequencer.handlers.relay.UNANSWERED_MAX=1",))):
        assert (1, before) == (relay._UNANSWERED_MAX, replication._UNANSWERED_MAX)


def test_setting_is_lowered_but_never_raised():
    limits = "link.retry_budget_burst=4", "unit.turn_us=1000000"
    with lowered_limits(Options(limits=limits)) as options:
        world = World(0, options)
        world.loop.close()
        assert world.link_settings().retry_budget_burst == 4
        assert options.unit == Options().unit


def test_seeds_draw_every_value_but_only_for_their_own_servers():
    options = Options(archivers=1, gateways=1, pulsar_gateways=1)
    drawn = [draw_limits(options, seed) for seed in range(60)]
    assert () in drawn
    assert set().union(*drawn) == {f"{name}={n}" for name in LIMITS for n in LIMITS[name]}
    for seed in range(5):
        without_kafka = draw_limits(replace(options, gateways=0), seed)
        assert without_kafka == tuple(each for each in drawn[seed] if "gateway.kafka" not in each)


@pytest.mark.parametrize("limit", ["os.SEP=1", "unit.turn_us", "unit.turn_us=-1", "unit.turn_us=0"])
def test_invalid_limit_is_a_usage_error(limit):
    result = CliRunner().invoke(simulate_command.simulate, ["--set", f'limits=["{limit}"]'])
    assert result.exit_code == 2
    assert limit.partition("=")[0].partition(".")[2] in result.output


@pytest.mark.more
def test_failing_seed_shows_its_limits_and_shrinks_to_those_that_matter(monkeypatch):
    runs = []

    def fail_with_few_hashes(seed, options):
        runs.append(options.limits)
        return SeedReport(seed, "progress" if HASHES in options.limits else None, 0, 0, 0, 0, 0)

    monkeypatch.setattr(simulate_command, "run_seed", fail_with_few_hashes)
    monkeypatch.setattr(simulate_command, "shrink", partial(shrink, run=fail_with_few_hashes))
    words = ["--seeds", "1", "--start", "9000002", "--jobs", "1"]
    output = CliRunner().invoke(simulate_command.simulate, words).output
    assert len(runs[0]) > 20
    assert set(runs[0]) <= set(output.split())
    assert f"lowered limits: {HASHES}\n" in output
    replay = shlex.split(output.partition("replay: corfu simulate")[2].splitlines()[0])
    runs.clear()
    CliRunner().invoke(simulate_command.simulate, [*replay, "--jobs", "1", "--no-shrink"])
    assert runs == [(HASHES,)]

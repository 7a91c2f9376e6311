"""Simulations with keys and all faults, while an operator changes the access rules."""

from __future__ import annotations

from dataclasses import replace

import pytest

from corfu.storage_units.handlers import writes
from corfu.tools.lab.sim.draw import draw, draw_without_keys
from corfu.tools.lab.sim.options import KEY_KINDS, KEY_STEPS, KEYS, MAINTENANCE_KINDS
from corfu.tools.lab.sim.seed import simulate
from tests.planted.bug import LOSSY
from tests.planted.keys import key_options
from tests.size import sized

pytestmark = pytest.mark.sized


def test_draw_covers_every_initial_state_and_step_and_leaves_other_seeds_unchanged():
    drawn = [draw(seed) for seed in range(100)]
    assert {options.keys for options in drawn} == set(KEYS)
    assert {step for options in drawn for step in options.key_steps} == set(KEY_STEPS)
    for seed, options in enumerate(drawn):
        has_extras = options.large_writers or options.machines or options.unit.parallel_bytes_min
        has_extras = has_extras or options.idle_archive or not options.sequencer.enable_all_features
        has_extras = has_extras or not options.accept_few_archivers
        if not has_extras and set(MAINTENANCE_KINDS).isdisjoint(options.kinds):
            assert (options == draw_without_keys(seed)) == (options.keys == "off")


@pytest.mark.more
@pytest.mark.rule("tag-first", "counts-once", "role-by-number", "nonce-once", "switch-in-any-order")
@pytest.mark.parametrize("seed", range(sized(1, 1, 20)))
@pytest.mark.parametrize("keys", ["half-way", "open"])
def test_simulate_cluster_that_gets_keys_and_changes_them_breaks_no_rule(keys, seed):
    steps = ("require", "revoke", "renew")
    options = key_options(*KEY_KINDS, keys=keys, key_steps=steps, replicas=3, native_share=0.5)
    report = simulate(seed, replace(options, seconds=2.0, append_gap_s=0.1, read_gap_s=0.2))
    assert report.problem is None
    assert report.appended
    assert {"keys required", "key revoked", "cluster key revoked"} <= report.faults.keys()


@pytest.mark.more
@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize("seed", range(sized(1, 1, 40)))
@pytest.mark.parametrize("keys", ["half-way", "on"])
def test_simulate_replies_to_unverified_addresses_amplify_at_most_threefold(keys, seed):
    """In half-way mode clients have no keys, so replays of their requests are executed."""
    busy = {"streams": True, "members": 1, "spread_share": 0.5, "clients": 2, "units_per_chain": 3}
    report = simulate(seed, key_options("from_nowhere", keys=keys, native_share=0.5, **busy))
    assert report.problem is None
    assert report.faults["from_nowhere"]


@pytest.mark.more
@pytest.mark.rule("three-times-at-most")
def test_duplicates_within_a_chain_count_as_amplification_only_if_a_unit_sends_them(monkeypatch):
    options = key_options("from_nowhere", keys="half-way", units_per_chain=3, native_share=0.0)
    duplicating = replace(options, network=replace(options.network, duplicate=0.9))
    assert simulate(0, duplicating).problem is None

    forward = writes._forward_or_reply

    def forward_repeatedly(message, position, client):
        return forward(message, position, client) * (1 if position.next is None else 5)

    monkeypatch.setattr(writes, "_forward_or_reply", forward_repeatedly)
    assert "three-times" in simulate(0, options).problem


@pytest.mark.more
def test_simulate_with_keys_twice_gives_the_same_trace():
    options = key_options(*KEY_KINDS, key_steps=KEY_STEPS, native_share=0.5)
    assert simulate(1, options).trace_hash == simulate(1, options).trace_hash


@pytest.mark.more
@pytest.mark.rule("rights-in-directory")
@pytest.mark.parametrize("seed", range(sized(1, 2, 40)))
def test_simulate_tenant_keeps_its_rights_through_failovers_snapshots_and_rotation(seed):
    options = replace(
        key_options("redirected", tenants=True, key_steps=("revoke", "renew", "revoke")),
        replicas=3,
        snapshot_slots=4,
        network=LOSSY,
        key_fault_share=0.2,
        kinds=("kill", "leader_blink"),
        seconds=3.0,
        fault_gap_s=0.4,
        append_gap_s=0.2,
        read_gap_s=0.4,
    )
    report = simulate(seed, options)
    assert report.problem is None
    assert (report.faults["tenant audited"], report.faults["cluster key revoked"]) == (5, 1)

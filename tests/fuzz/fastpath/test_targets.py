"""Keeps the targets of `cargo fuzz` and the race detector's interpreter in step with the code."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from corfu.errors import WireError
from corfu.fastpath import native
from corfu.messages import KIND_OF, KINDS, MayHaveChanged

from . import bodies, datagrams
from .__main__ import FOLDER, ROOT, TARGETS


def test_seeds_of_bodies_cover_every_listed_message():
    kinds = {KINDS[seed[0]].__name__ for seed in bodies.seeds() if seed[0] in KINDS}
    assert kinds == set(bodies.MESSAGE_NAMES.split())
    assert all(map(bodies.fields_of, bodies.directed_messages()))


def test_comparison_of_bodies_fails_for_other_fields_or_an_invalid_message():
    kind, body = KIND_OF[MayHaveChanged], (7).to_bytes(8)
    bodies.check(bodies.HEAD.pack(kind, 1, 0) + body, {"until": 7})
    for fields in ({"until": 8}, {}):
        with pytest.raises(AssertionError, match="Python has"):
            bodies.check(bodies.HEAD.pack(kind, 1, 0) + body, fields)
    with pytest.raises(WireError):
        bodies.check(bodies.HEAD.pack(kind, 1, 1) + body, {"until": 7})


@pytest.mark.skipif(native() is None, reason="needs the fast path")
def test_seeds_of_datagrams_pass_and_reach_every_kind_of_receiver():
    accepted = {}
    for seed in datagrams.seeds():
        setup = seed[0] & ~datagrams.Setup.IS_SENDING
        accepted[setup] = accepted.get(setup, 0) + datagrams.check(native(), seed)
    assert all(accepted.values()), accepted


@pytest.mark.more
@pytest.mark.timeout(900)
@pytest.mark.skipif(shutil.which("cargo") is None, reason="needs cargo")
def test_rust_programs_pass_the_linters():
    # This shares the dependencies of `make check-fastpath`, and does not compile libFuzzer.
    clippy = "cargo clippy -q --no-default-features --features python -- -D warnings"
    environment = {"CARGO_TARGET_DIR": str(ROOT / "corfu/fastpath/target"), **os.environ}
    for command in ("cargo fmt --check", clippy):
        subprocess.run(command.split(), cwd=FOLDER, env=environment, check=True)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.skipif(shutil.which("cargo-fuzz") is None, reason="needs cargo-fuzz")
@pytest.mark.parametrize("target", TARGETS)
def test_short_run_finds_nothing(target):
    command = [sys.executable, "-m", "tests.fuzz.fastpath", target, "--", "-max_total_time=30"]
    subprocess.run(command, cwd=ROOT, check=True)

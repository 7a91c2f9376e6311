"""A bootstrap depends only on its arguments, so each machine may generate it."""

from __future__ import annotations

import itertools
import json

import pytest

from corfu.sequencer.server import main

CLUSTER = "8f3a6c11d2e94b07"
REPLICAS = ("1=10.0.0.1:9700", "2=seq-2.example:9700", "3=[::1]:9700")
UNITS = (f"1:{'1' * 32}=10.0.0.5:9710", f"2:{'2' * 32}=10.0.0.6:9710")


def made(
    capfd: pytest.CaptureFixture[str],
    replicas: tuple[str, ...] = REPLICAS,
    units: tuple[str, ...] = UNITS,
    cluster: str = CLUSTER,
) -> str:
    """Return what the command prints."""
    options = [("--replica", each) for each in replicas] + [("--unit", each) for each in units]
    line = ["bootstrap", "--open", "--cluster-id", cluster, "--chain", "1,2"]
    assert main([*line, *itertools.chain(*options)]) == 0
    return capfd.readouterr().out


def incarnations(text: str) -> list[str]:
    """Return the incarnations of the replicas."""
    return [replica["incarnation"] for replica in json.loads(text)["replicas"]]


def test_same_arguments_in_any_order_give_the_same_cluster(
    capfd: pytest.CaptureFixture[str],
) -> None:
    first = made(capfd)
    assert made(capfd) == first
    assert made(capfd, REPLICAS[::-1], UNITS[::-1]) == first
    # This must never change, since the machines may run different versions.
    assert incarnations(first) == [
        "7b12c45d8b806a2a2ee6e2b048cfeeb7",
        "8874c84d663b4012a9eff0ed3fddf729",
        "6c5215bf29a4b0d4c5600c9a9bf49037",
    ]


def test_other_arguments_give_other_replicas(capfd: pytest.CaptureFixture[str]) -> None:
    known = incarnations(made(capfd))
    assert len(set(known)) == 3
    others = [
        made(capfd, cluster="0000000000000001"),
        made(capfd, replicas=("1=10.0.0.9:9700", *REPLICAS[1:])),
        made(capfd, units=(UNITS[0].replace("11", "31"), UNITS[1])),
    ]
    for other in others:
        assert not {*known} & {*incarnations(other)}


def test_bootstrap_file_has_the_given_minimum_of_copies(capfd):
    units = [f"--unit={n}:{n:032}=127.0.0.1:{n}" for n in (1, 2)]
    line = ["bootstrap", f"--cluster-id={1:016}", "--replica=1=127.0.0.1:3", *units, "--chain=1,2"]
    assert main([*line, "--min-copies", "1"]) == 0
    assert json.loads(capfd.readouterr().out)["min_replicas"] == 1

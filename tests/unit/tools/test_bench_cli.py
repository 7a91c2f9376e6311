"""Option validation and help of `corfu bench`, without a cluster."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from corfu.client.settings import ClientSettings
from corfu.tools.cli.main import main
from corfu.tools.lab.bench.bench_command import COMMANDS, bench
from corfu.tools.lab.bench.jobs.base import client_settings
from corfu.tools.lab.bench.options import parse_client_settings

OWN = ("--cluster", "127.0.0.1:9")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("append", "--size", "0"), "--size"),
        (("append", "--size", "1000001"), "--size"),
        (("append", "--clients", "0"), "--clients"),
        (("append", "--inflight", "0"), "--inflight"),
        (("append", "--seconds", "0"), "--seconds"),
        (("append", "--warmup", "-1"), "--warmup"),
        (("append", "--batch", "0"), "--batch"),
        (("append", "--sync", "never"), "--sync"),
        (("append", "-o", "xml"), "--output"),
        (("append", *OWN, "--chains", "2"), "--chains"),
        (("append", *OWN, "--sync", "os"), "--sync"),
        (("append", *OWN, "--data", "."), "--data"),
        (("append", "--chains", "0"), "--chains"),
        (("append", "--sequencers", "2"), "--sequencers"),
        (("append", "--data", "no-such-folder"), "--data"),
        (("append", "--set", "no_such_setting=1"), "entry_bytes_target"),
        (("append", "--set", "entry_bytes_target"), "entry_bytes_target"),
        (("append", "--set", "entry_bytes_target=many"), "expected a JSON value of type int"),
        (("append", "--set", "ordered=1"), "expected a JSON value of type bool"),
        (("append", "--set", "entry_bytes_target=1"), "must be in [1024"),
        (("read", *OWN, "--cold"), "--cold"),
        (("read", "--megabytes", "0"), "--megabytes"),
        (("follow", "--size", "15"), "--size"),
        (("follow", "--rate", "-1"), "--rate"),
        (("tokens", "--processes", "0"), "--processes"),
        (("disk", "--size", "1000000", "--group", "34"), "--group"),
        (("disk", "--clients", "0"), "--clients"),
        (("calls", "--work", "Table.get,Tabel.*"), "'Tabel.*' matches no workload"),
        (("calls", "--records", "1500"), "--records"),
        (("calls", "--records", "0"), "--records"),
        (("calls", "--age", "old"), "--age"),
        (("calls", *OWN), "--cluster"),
        (("no-such-command",), "no-such-command"),
    ],
)
def test_wrong_usage_is_one_line_and_status_2(
    arguments: tuple[str, ...],
    text: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(["bench", *arguments])
    output = capsys.readouterr()
    assert ended.value.code == 2
    assert text in output.err
    assert len(output.err.splitlines()) == 1
    assert output.out == ""
    assert list(tmp_path.iterdir()) == [], "nothing is left behind"


def test_client_settings_are_parsed_to_their_types() -> None:
    texts = ("entry_bytes_target=30000", "linger_s=1", "ordered=true")
    overrides = parse_client_settings(texts)
    assert overrides == {"entry_bytes_target": 30000, "linger_s": 1.0, "ordered": True}
    settings = client_settings(overrides)
    assert (settings.entry_bytes_target, settings.linger_s, settings.ordered) == (30000, 1.0, True)
    assert client_settings({}) == ClientSettings()


def test_every_command_has_help_with_examples(capsys: pytest.CaptureFixture[str]) -> None:
    context = click.Context(bench)
    assert bench.list_commands(context) == list(COMMANDS)
    for name in COMMANDS:
        with pytest.raises(SystemExit) as ended:
            main(["bench", name, "--help"])
        assert ended.value.code == 0
        output = capsys.readouterr().out
        assert f"corfu bench {name}" in output
        assert "Exit statuses" in output

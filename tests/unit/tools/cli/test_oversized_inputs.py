"""Inputs that are too large, too deep or endless get a refusal of one line."""

import pytest

from corfu.errors import UsageError
from corfu.sequencer.state.model import decode_bootstrap
from corfu.tools.cli.main import main


def refusal(capsys, *arguments):
    with pytest.raises(SystemExit) as ended:
        main([str(each) for each in arguments])
    assert ended.value.code
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("# comment\n" * 30_000, "more than 262,144 bytes"),
        ("a = " + "[" * 2000 + "]" * 2000, "line 1: the settings are nested"),
        ("a = " + "[\n" * 2000, "line 17: the settings are nested"),
        ("a." * 1000 + "a = 1", "line 1: the settings are nested"),
        ("a = " + "9" * 5000, "line 1: a line may have"),
        pytest.param("a = [\n" + "1,\n" * 20_000, "not valid TOML", marks=pytest.mark.more),
    ],
    ids=["large", "nested", "nested in lines", "long key", "long line", "unclosed list"],
)
def test_oversized_cluster_file_is_refused(tmp_path, capsys, text, problem):
    (file := tmp_path / "cluster.toml").write_text(text)
    assert problem in refusal(capsys, "deploy", "init", file, "--folder", tmp_path / "out")


def test_endless_cluster_file_is_refused(tmp_path, capsys):
    assert "more than" in refusal(capsys, "deploy", "init", "/dev/zero", "--folder", tmp_path / "o")


@pytest.mark.parametrize("text", ["[" * 100_000, '{"cluster": "' + "x" * 100_000 + '"}'], ids=len)
def test_oversized_bootstrap_is_refused_briefly(text):
    with pytest.raises(UsageError, match="not JSON of the expected shape") as raised:
        decode_bootstrap(text)
    assert len(str(raised.value)) < 300


@pytest.mark.parametrize("option", ["--last", "-n"])
def test_count_beyond_any_log_is_refused(capsys, option):
    assert "not in the range" in refusal(capsys, "read", option, 10**30)

"""Invalid options of the commands for the archive and for policies. No cluster is contacted."""

import pytest

from corfu.admin.archive_settings import HotLimits
from corfu.tools.cli.lifecycle.archive_settings import parse_hot
from corfu.tools.cli.main import main


@pytest.mark.parametrize(
    ("text", "limits"), [("1h,4G", (3600, 4 * 10**9)), ("30m", (1800, 0)), ("0", (0, 0))]
)
def test_hot_is_a_time_with_an_optional_size(text, limits):
    assert parse_hot(text) == HotLimits(*limits)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("archive on --hot 4G", "a value like 1h,4G"),
        ("archive on --hot 1h,", "a value like 1h,4G"),
        ("archive on --store /mnt/archive", "s3://bucket/prefix"),
        ("archive on --store s3://name:secret@bucket", "without credentials"),
        ("archive start --data unused --file-bytes 2G", "4KiB to 1GiB"),
        ("retention set --compact", "need --stream NAME"),
        (
            "retention set --stream a",
            "give --time, --bytes, --until-finished, --forever or --compact",
        ),
        ("retention set --stream a --forever --time 1d", "cannot be combined"),
        ("retention set --stream a --time 1d --tombstones 1d", "needs --compact"),
        ("stream trim a -1", "is not an offset"),
    ],
)
def test_invalid_option_is_a_usage_error(arguments, message, capsys):
    with pytest.raises(SystemExit) as ended:
        main([*arguments.split(), "--cluster", "not an address"])
    error = capsys.readouterr().err
    assert (ended.value.code, message in error, "secret" in error) == (2, True, False), error

"""Security options that are given twice, and the options of several OAuth issuers."""

import argparse
import re

import click
import pytest

from corfu.errors import UsageError
from corfu.runtime.server_command import add_key_argument
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.gateways.gateway import gateway
from corfu.tools.cli.main import cli

SECURITY = re.compile(r"--(key|from-key|token|anonymous|passwords|sasl|tls-.*|oauth-.*)")


def parse(text):
    return (
        gateway.commands["kafka"]
        .make_context("kafka", ["--cluster=127.0.0.1:1", *text.split()])
        .params
    )


def options_below(command):
    yield from command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from options_below(command.get_command(context, name))


def test_every_security_option_keeps_or_refuses_a_second_value():
    found = [each for each in options_below(cli) if SECURITY.fullmatch(each.opts[0])]
    assert len(found) > 50
    assert not [each for each in found if not (each.multiple or isinstance(each, SingleOption))]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("--anonymous reader --anonymous admin", "--anonymous takes one value"),
        ("--no-passwords --passwords", "takes one value"),
        ("--oauth-jwks a --oauth-claim x --oauth-claim y", "--oauth-claim takes one value"),
        ("--oauth-jwks a --oauth-issuer x --oauth-issuer y", "needs --oauth-jwks"),
        ("--oauth-claim x --oauth-jwks a --oauth-jwks b", "must follow"),
        ("--oauth-jwks a --oauth-jwks b --oauth-map *=team-*", "for every issuer"),
    ],
)
def test_ambiguous_options_are_refused(text, error):
    with pytest.raises((click.UsageError, UsageError), match=error):
        parse(text)


def test_equal_values_and_any_order_for_one_issuer_are_accepted():
    found = parse("--anonymous reader --oauth-audience x --anonymous reader --oauth-jwks a")
    assert (found["anonymous"], found["passwords"]) == ("reader", True)
    assert [(each.jwks, each.audience) for each in found["issuers"]] == [("a", ("x",))]
    assert parse("--no-passwords")["passwords"] is False


def test_server_refuses_a_second_key(capsys):
    add_key_argument((parser := argparse.ArgumentParser()).add_argument, "")
    assert parser.parse_args(["--key=a", "--key=a"]).key == "a"
    with pytest.raises(SystemExit):
        parser.parse_args(["--key=a", "--key=b"])
    assert "--key takes one value" in capsys.readouterr().err

from __future__ import annotations

import pytest

import corfu
from corfu.cluster.addresses import (
    format_tried,
    is_unspecified,
    parse_address,
    parse_addresses,
    parse_reachable,
    parse_server_address,
)
from corfu.errors import UsageError
from corfu.types import Address


def test_address_forms_are_understood() -> None:
    assert parse_address("127.0.0.1:9700") == Address("127.0.0.1", 9700)
    assert parse_address("localhost:1") == Address("127.0.0.1", 1)
    assert parse_address("[::1]:65535") == Address("::1", 65535)
    assert parse_addresses("127.0.0.1:1, 127.0.0.1:2") == (
        Address("127.0.0.1", 1),
        Address("127.0.0.1", 2),
    )
    assert parse_address(str(Address("::1", 5))) == Address("::1", 5)
    assert parse_address("Unit_1.corfu.svc:9710") == Address("unit_1.corfu.svc", 9710)


def test_servers_also_take_ipv6_without_brackets() -> None:
    for text in ("::1:5", "[::1]:5"):
        assert parse_server_address(text) == Address("::1", 5)
    assert parse_server_address("10.0.0.1:0", port_min=0) == Address("10.0.0.1", 0)


@pytest.mark.parametrize("text", ["0.0.0.0:9700", "[::]:9700", ":::9700"])
def test_wildcard_address_cannot_be_advertised(text: str) -> None:
    assert is_unspecified(parse_server_address(text))
    with pytest.raises(UsageError, match="give the IP address or host name at which they reach"):
        parse_reachable(text)


@pytest.mark.parametrize(
    ("text", "bad"),
    [
        ("", "no address"),
        ("127.0.0.1", "'127.0.0.1' is not HOST:PORT"),
        ("127.0.0.1:x", "invalid port 'x'"),
        ("127.0.0.1:0", "invalid port '0'"),
        ("127.0.0.1:70000", "invalid port '70000'"),
        ("127.0.0.1:\u0663", "invalid port"),
        ("10.0.0.256:1", "'10.0.0.256' is not a host name or IP address"),
        ("10.0.1:1", "'10.0.1' is not a host name or IP address"),
        ("a b:1", "'a b' is not a host name or IP address"),
        ("-a.example:1", "'-a.example' is not a host name or IP address"),
        ("::1:5", "brackets"),
        ("[127.0.0.1]:5", "brackets"),
        ("127.0.0.1:1,,127.0.0.1:2", "'' is not HOST:PORT"),
        ("127.0.0.1:1,127.0.0.1:1", "twice"),
    ],
)
def test_invalid_address_error_names_the_bad_part(text: str, bad: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_addresses(text)
    assert bad in str(caught.value)


def test_unresolved_name_is_marked_among_tried_addresses() -> None:
    known, unknown = Address("db-1", 9700), Address("db-one", 9700)
    places = {known: Address("10.0.0.1", 9700)}
    assert format_tried([known, unknown], places.get) == (
        "db-1:9700, db-one:9700 (no address is known for this name)"
    )


def test_connect_without_a_cluster_takes_that_of_the_environment(monkeypatch):
    monkeypatch.delenv("CORFU_CLUSTER", raising=False)
    for connect in (corfu.connect, corfu.sync.connect):
        with pytest.raises(UsageError, match="no cluster given"):
            connect()
        monkeypatch.setenv("CORFU_CLUSTER", "127.0.0.1:here")
        with pytest.raises(UsageError, match="here"):
            connect()
        monkeypatch.delenv("CORFU_CLUSTER")

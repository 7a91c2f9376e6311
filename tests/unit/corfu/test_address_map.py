"""A client's address map, and how it combines with host names."""

import pytest

from corfu.cluster.address_map import AddressMap
from corfu.cluster.addresses import parse_address as at
from corfu.errors import UsageError
from corfu.runtime.address_book import AddressBook


@pytest.mark.parametrize(
    ("listed", "published"),
    [
        ("10.0.0.1:9710", "127.0.0.1:1"),
        ("10.0.0.1:9700", "one:9700"),
        ("node:9700", "[fd00::1]:2"),
        ("[fd00::2]:5", "two:5"),
        ("10.0.0.2:9710", "other:9710"),
    ],
)
def test_most_specific_rule_applies(listed, published):
    rules = "*=other, *:9700=[fd00::1]:2, 10.0.0.1=one, 10.0.0.1:9710=localhost:1, [fd00::2]=two"
    assert AddressMap(rules).apply(at(listed)) == at(published)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ("a:1", "is not HOST:PORT=HOST:PORT"),
        ("a:1=", "is not HOST or HOST:PORT"),
        ("fd00::1=b", "IPv6 in brackets"),
        ("a:1=b:0", "is not HOST or HOST:PORT"),
        ("a=*", "must name one host"),
        ("a:1=0.0.0.0:2", "must name one host"),
        ("a=b:1", "needs one too"),
        ("a=b,A=c", "same left side"),
        ("a:1=c:1,b:1=c:1", "same right side"),
        ("a:1=b:1,b:1=c:1", "must not be the left side"),
        (5, "expected a string or a mapping"),
    ],
)
def test_invalid_map_is_refused_with_the_reason(given, reason):
    with pytest.raises(UsageError, match=reason):
        AddressMap(given)


def book_with(rules, hosts, now=lambda: 0.0):
    def resolver(to, found):
        found((to._replace(host=hosts[to.host]),) if to.host in hosts else ())

    book = AddressBook(resolver, now, lambda: None)
    book.address_map = AddressMap(rules)
    return book


def settled(book, text):
    """Resolve an address until its lookups, at most two, have completed."""
    return [book.resolve(at(text)) for _ in range(3)][-1]


def test_published_address_is_not_mapped_again():
    book = book_with({"*:1": "docker:2", "*:2": "docker:3"}, {"docker": "10.0.0.9"})
    assert settled(book, "172.17.0.2:1") == settled(book, "10.0.0.9:2") == at("10.0.0.9:2")


def test_rule_for_an_ip_address_applies_to_its_name():
    book = book_with("172.17.0.2=docker", {"replica": "172.17.0.2", "docker": "10.0.0.9"})
    assert settled(book, "replica:1") == at("10.0.0.9:1")
    assert book.resolve_unmapped(at("replica:1")) == at("172.17.0.2:1")


def test_replica_is_asked_only_for_names_that_never_resolved_here():
    hosts, clock = {"known": "10.0.0.1"}, [0.0]
    book = book_with("", hosts, lambda: clock[0])
    book.fallback = lambda to, found: found((at("10.0.0.7:1"),))
    assert settled(book, "unknown:1") == at("10.0.0.7:1")
    assert settled(book, "known:1") == at("10.0.0.1:1")
    hosts.clear()
    clock[0] = 60.0
    assert settled(book, "known:1") == at("10.0.0.1:1")

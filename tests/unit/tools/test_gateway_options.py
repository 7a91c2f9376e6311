"""The address that a gateway advertises."""

import pytest

from corfu.tools.cli.gateways.gateway_options import advertised_address
from corfu.types import Address


@pytest.mark.parametrize(("has_tls", "host"), [(True, "localhost"), (False, "127.0.0.1")])
def test_localhost_stays_a_name_for_the_certificate(has_tls, host):
    advertised = advertised_address(Address("127.0.0.1", 1), "localhost:2", has_tls=has_tls)
    assert advertised == Address(host, 2)

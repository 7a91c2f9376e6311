"""Each planted bug in a gateway's rights and quotas makes its scenario fail."""

import pytest

from .gateway_rights import BUGS
from .planting import plant


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_fails_an_assertion_of_its_scenario(name):
    change, scenario = BUGS[name]
    with plant([change]) as planted, pytest.raises(AssertionError) as failure:
        scenario()
    assert planted.count
    assert failure.traceback[-1].name.startswith("test_")

"""The interpreter's switch interval is shortened only for as long as it has users."""

import sys

import pytest

from corfu.runtime.switch_interval import SwitchInterval


def test_last_user_restores_the_interval_unless_the_program_has_changed_it():
    interval, usual = SwitchInterval(), sys.getswitchinterval()
    try:
        with interval.shortened():
            with interval.shortened():
                pass
            assert sys.getswitchinterval() < 0.001
        assert sys.getswitchinterval() == usual
        with interval.shortened():
            sys.setswitchinterval(0.25)
        assert sys.getswitchinterval() == pytest.approx(0.25)
    finally:
        sys.setswitchinterval(usual)

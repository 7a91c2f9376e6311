"""Public values that the last release has pickled load with the same content."""

import pickle
import runpy

import pytest

from tests.integration.releases import LAST_RELEASE, RELEASED, unpacked


def without_new_fields(found, expected):
    """Remove the fields that this release has added from a value's description."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: without_new_fields(found[name], expected[name]) for name in expected}
    return found


@pytest.mark.parametrize("reader", ["fast_path", "fallback"])
def test_pickled_values_load_unchanged(reader, tmp_path):
    describe = runpy.run_path(str(RELEASED / f"{LAST_RELEASE}_pickles.py"))["describe"]
    file = unpacked(f"{LAST_RELEASE}_pickles", tmp_path) / f"{reader}.pickle"
    stored = pickle.loads(file.read_bytes())
    # These breaks have an upgrade step in the changelog.
    for name in ("ClientSettings", "LinkSettings"):
        with pytest.raises(TypeError, match=r"large|long_bursts"):
            pickle.loads(stored.pop(name)[0])
    for name, (pickled, expected) in stored.items():
        assert without_new_fields(describe(pickle.loads(pickled)), expected) == expected, name
    # The program skips what its release cannot pickle, such as the batches of the fast path.
    types = {expected["type"] for _, expected in stored.values()}
    assert types >= {"Record", "StreamRecord", "NewRecord", "Job", "Change", "LogStats"}
    assert "Batch" in types or reader == "fast_path"

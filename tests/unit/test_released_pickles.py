"""Public values that a release has pickled load with the same content."""

import pickle
import runpy

import pytest

import corfu.streams
from tests.integration.releases import RELEASED, RELEASES, unpacked


def without_new_fields(found, expected):
    """Remove the fields that a later release has added from a value's description."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: without_new_fields(found[name], expected[name]) for name in expected}
    return found


@pytest.mark.parametrize("reader", ["fast_path", "fallback"])
@pytest.mark.parametrize("release", RELEASES)
def test_pickled_values_load_unchanged(release, reader, tmp_path):
    describe = runpy.run_path(str(RELEASED / f"{release}_pickles.py"))["describe"]
    file = unpacked(f"{release}_pickles", tmp_path) / f"{reader}.pickle"
    stored = pickle.loads(file.read_bytes())
    for name, (pickled, expected) in stored.items():
        assert without_new_fields(describe(pickle.loads(pickled)), expected) == expected, name
    # The program skips what its release cannot pickle, such as the batches of the fast path.
    types = {expected["type"] for _, expected in stored.values()}
    assert types >= {"Record", "StreamRecord", "NewRecord", "Job", "Change", "LogStats"}
    assert "Batch" in types or reader == "fast_path"


def test_pickled_function_whose_module_became_a_package_loads():
    pickled = b"ccorfu.client.directory\nchecked_streams\n."
    assert pickle.loads(pickled) is corfu.streams.checked_streams

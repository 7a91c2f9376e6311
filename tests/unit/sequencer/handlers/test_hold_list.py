"""The cost of the leader's list of holds."""

from types import SimpleNamespace

from corfu.formats import schema
from corfu.messages import KEEP_FOREVER, STREAMS_MAX, PolicyOwner, StreamState
from corfu.sequencer.handlers.hold_list import HoldList
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.policies import store_state


def test_repeated_list_decodes_only_the_states_that_have_changed(monkeypatch):
    directory, decoded, unpack = Directory(), [], schema.unpack
    for stream in range(1, STREAMS_MAX + 1):
        store_state(directory, StreamState(stream, owner=PolicyOwner.ADMIN, policy=KEEP_FOREVER))
    state, ages = SimpleNamespace(trim_mark=0), SimpleNamespace(now_ms=0)
    holds = HoldList(
        SimpleNamespace(directory=directory, log_start=0, state=state, ages=ages), None
    )
    assert len(holds.of_log(100)) == STREAMS_MAX
    store_state(directory, StreamState(1))
    monkeypatch.setattr(schema, "unpack", lambda *given: decoded.append(given) or unpack(*given))
    assert len(holds.of_log(100)) == STREAMS_MAX - 1
    assert len(decoded) <= 1

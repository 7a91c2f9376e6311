"""An embedded log checks a condition in the log once it has forgotten the writes after it."""

import pytest

import corfu
from corfu.embedded import write_marks
from tests.sim.embedded.logs import embedded_test


@pytest.mark.rule("floor-covers-forgotten")
@pytest.mark.parametrize("restarts", [False, True])
@embedded_test()
async def test_forgotten_write_still_conflicts(folder, restarts, monkeypatch):
    monkeypatch.setattr(write_marks, "_MARKS_MAX", 8)
    log = await folder.log()
    since = (await log.stream("s").append("read", key="key")).offset + 1
    await log.stream("s").append("change", key="key")
    if restarts:
        log = await folder.log()
    else:
        await log.append_many([log.stream(name).record("other") for name in "abcd"])
    with pytest.raises(corfu.ChangedError, match="has changed at"):
        await log.stream("s").append("refused", key="key", unchanged_since=since)
    await log.stream("s").append("accepted", key="other", unchanged_since=since)

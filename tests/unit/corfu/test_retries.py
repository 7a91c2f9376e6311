"""The retry loop: which errors it repeats, and the pauses of consumers."""

import pytest

from corfu import errors
from corfu.api.retries import LASTING_ERRORS, ConsumerBackoff, retry

OUTAGE, CONFLICT = errors.UnavailableError("no leader"), errors.ChangedError("changed")
LASTING = [errors.OldReplicaError(("replica 1",)), errors.ArchiveFileError("1.data", "missing")]


async def pauses_for(failures, ends_on):
    left, paused = list(failures), []

    async def attempt():
        if left:
            raise left.pop(0)
        return paused

    async def pause(error):
        paused.append(error)

    return await retry(attempt, pause, ends_on=ends_on)


async def test_retry_pauses_after_each_outage_and_conflict():
    failures = [OUTAGE, CONFLICT, *LASTING]
    assert await pauses_for(failures, ()) == failures


@pytest.mark.parametrize("error", [*LASTING, errors.UsageError("closed")], ids=type)
async def test_retry_raises_an_error_that_ends_it(error):
    with pytest.raises(type(error)):
        await pauses_for([OUTAGE, error], LASTING_ERRORS)


def test_backoff_doubles_and_warns_only_for_outages(caplog):
    backoff = ConsumerBackoff("queue q", lambda: 0.003)
    pauses = [backoff.on_error(error) for error in (OUTAGE, CONFLICT, *[OUTAGE] * 7)]
    assert pauses == [0.1, 0.003, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    assert caplog.messages == ["queue q: no leader"] * 8

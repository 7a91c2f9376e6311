"""`MemberBatch`, over the records of the fast path and of the Python fallback."""

import pickle

import pytest
from msgspec.structs import replace

from corfu.fastpath import native
from corfu.groups.member_batch import MemberBatch, RecordRange
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.unit.corfu.fake_local_log import fake_log


@pytest.mark.parametrize("module", [None, native()], ids=["python", "compiled"])
async def test_batch_behaves_like_the_list_of_its_records_with_their_fences(module):
    log, _ = fake_log(SimDisk())
    async with log:
        log.internals.backend.codec.native = module
        stream = log.stream("s")
        await stream.append(b"")
        await stream.append_many([stream.record(b"%d" % n, key=str(n)) for n in range(40)])
        [read] = [
            batch async for batch in log.internals.scanner.read_streams(["s"], 1, follow=False)
        ]
    [records], fences = read.parts, list(range(1, 1025))
    assert isinstance(records, list) == (module is None)
    batch = MemberBatch([RecordRange(records, 30, 40), RecordRange(records, 2, 9)], fences)
    expected = [
        replace(records[n], fence=records[n].slot + 1) for n in (*range(30, 40), *range(2, 9))
    ]
    assert batch == expected == pickle.loads(pickle.dumps(batch))
    # The iterator reuses the positions of records that are not kept.
    assert [str(record.position) for record in batch] == [str(each.position) for each in expected]
    assert [batch[index] for index in range(-17, 17)] == expected * 2
    assert (len(batch), batch[8:12]) == (17, expected[8:12])
    for index in (-18, 17):
        with pytest.raises(IndexError):
            batch[index]

"""Large appends that an archiver cannot join do not stop the archive."""

import pytest

from corfu.errors import ConflictError, MissingCodecError
from corfu.formats.batches import make_batch
from corfu.formats.labels import BatchLabel, encode_batch_headers
from corfu.formats.large import LargeAppend
from tests.sim.archive.cluster import archive_test, read


@pytest.mark.more
@archive_test()
async def test_large_append_with_an_unknown_dictionary_is_archived_with_its_parts(scenario):
    log, writer = await scenario.archive_on(), await scenario.dictionary_log()
    data = bytes(range(256)) * 6000
    position = await writer.stream("big").append(data, key="k")
    await log.stream("other").append(b"deleted")
    await log.stream("other").delete()
    await scenario.run_archive(log)

    reader = await scenario.dictionary_log()
    assert [(r.position, r.data) for r in await read(reader, "big")] == [(position, data)]
    assert (await reader.read(position)).data == data
    assert (await reader.stream("big").last(key="k")).data == data
    for call in (read(log, "big"), log.read(position), log.stream("big").last(key="k")):
        with pytest.raises(MissingCodecError):
            await call
    await log.stream("big").delete()
    await scenario.run_archive(log)
    assert not scenario.data_files()


@pytest.mark.more
@archive_test(gateways=1)
async def test_kafka_batch_whose_parts_do_not_exist_is_archived(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 1)
    broker, batch = scenario.awake()[0].gateway.broker, make_batch([(b"k", b"data", (), 0)])
    (topic,) = broker.state.topics.values()
    slot, stream = topic.slot(0), topic.stream
    label = BatchLabel(stream, 0, stream, topic.generation, 0, broker.fence(slot), 1, len(batch), 0)
    large = LargeAppend([batch], encode_batch_headers([label]), 1)
    await log.append_entry(large.main_entry([2**40]))
    await scenario.run_archive(log)
    with pytest.raises(ConflictError):
        await read(log, "t")

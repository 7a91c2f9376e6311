"""The training example learns each record exactly once, from history and then by following."""

from contextlib import closing

import pytest

import corfu.sync
from corfu.scans import columns
from examples.training import STREAM, Model, train


@pytest.mark.more
def test_records_appended_during_training_are_learned_once(tmp_path, monkeypatch):
    monkeypatch.setattr(columns, "BATCH_BYTES", 1)
    with corfu.sync.local(tmp_path / "log") as log:
        stream, learned, learn = log.stream(STREAM), [], Model.learn
        deliveries = [b"%d,%d" % (km, 8 + 3 * km) for km in range(9)]
        history, later = [*deliveries[:3], b"\xff", None], deliveries[3:]
        stream.append_many([stream.record(data) for data in history[:2]])
        stream.append_many([stream.record(data) for data in history[2:]])

        def learn_and_append(model, batch):
            learned.extend(batch["data"].to_pylist())
            learn(model, batch)
            if later:
                stream.append(later.pop(0))

        monkeypatch.setattr(Model, "learn", learn_and_append)
        with closing(train(log)) as models:
            assert (next(models).count, len(later)) == (3, 4)
            model = next(each for each in models if learned[-1] == deliveries[-1])
    assert learned == [*history, *deliveries[3:]]
    assert (model.count, model.skipped, model.predict(20)) == (9, 2, pytest.approx(68))
    assert Model().predict(20) is None

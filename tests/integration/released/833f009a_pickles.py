"""Pickles the public values of commit 833f009a. Usage: PROGRAM FILE

It runs in the working directory of 833f009a_program.py after `write`, and only reads the cluster.
FILE gets a pickled dict from each value's name to its pickle and to the result of `describe`.
`833f009a_pickles.tar.xz` has one such file made with the fast path, and one made without it.
"""

import dataclasses
import enum
import json
import pickle
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

import corfu
import corfu.sync
from corfu.config import LinkSettings
from corfu.keys import parse_key
from corfu.tools import check, history, operations


def describe(value):
    """Return what a program can observe of a value, in built-in types."""
    kind = {"type": type(value).__name__}
    if isinstance(value, enum.Enum):
        return kind | {"name": value.name}
    if isinstance(value, (corfu.Record, corfu.StreamRecord)):
        return kind | value.to_dict()
    if isinstance(value, corfu.Batch):
        sizes = {"entries": value.entries, "bytes": value.bytes, "times": list(value.times())}
        return kind | sizes | {"records": describe(list(value)), "last": describe(value[-1])}
    if isinstance(value, Exception):
        return kind | {"text": str(value)} | describe(vars(value))
    if isinstance(value, msgspec.Struct):
        return kind | describe(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return kind | {f.name: describe(getattr(value, f.name)) for f in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {key: describe(each) for key, each in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, (str, bytes)):
        return kind | {"items": [describe(each) for each in value]}
    return value


def errors():
    appended = "refused", (corfu.Position(3, 1),)
    arguments = {
        "ArchiveFileError": ("7.data", "no copy is intact"),
        "CorruptionError": ("journal", "wrong digest"),
        "JunkError": (7,),
        "LimitError": ("streams", 10_000),
        "LogStateError": (7, "no record"),
        "LostError": (7,),
        "MissingCodecError": (7, "zstandard", 9),
        "OldReplicaError": (("1", "2"),),
        "TrimHeldError": ("held", 5),
        "TrimmedError": (3, 5, "clicks"),
        "UnavailableError": ("no leader", "unknown"),
        "UnknownStreamError": ("click", "clicks"),
        "UnwrittenError": (7,),
    }
    for name in corfu.__all__:
        if name.endswith("Error"):
            kind = getattr(corfu, name)
            default = appended if issubclass(kind, corfu.AppendError) else ("refused",)
            yield kind(*arguments.get(name, default))


def history_values():
    call, place = (1.0, 2.0, "client"), (3, 1)
    steps = operations.Get("t", "k", None), operations.Put("t", "k", "v"), operations.Items("t", ())
    lost = check.LostChain(0, 9, 2, 1, 1.5)
    return [
        *steps,
        lost,
        check.CheckOptions(lost_chains=(lost,)),
        check.Violation("rule", "message", (1, 2)),
        history.HistoryFormatError("line 1"),
        operations.Append(*call, ("a",), (place,)),
        operations.Commit(*call, "tx", steps, place),
        operations.Cursors(*call, "group", ((0, 1024, place),)),
        operations.Fill(*call, 3, operations.Mark.JUNK),
        operations.FinalLog({3: ("a",)}, 5, frozenset({4})),
        operations.Handling(*call, "group", place, "a", 7, 1, 0.5),
        operations.Join(*call, "group", ("clicks",)),
        operations.Mark.JUNK,
        operations.Outcome.APPENDED,
        operations.Read(*call, 3, ("a",)),
        operations.Reset(*call, "group", 1, place),
        operations.Scan(*call, place, (4, 0), ((place, "a"),)),
        operations.Stamps(),
        operations.Tail(*call, 5),
        operations.Transaction(*call, "tx", steps),
        operations.Trim(*call, 3, 3),
    ]


def constructed_values():
    compression = corfu.Compression("zstd", 5, 100, (Path("pages.dict").read_bytes(),))
    values = [
        corfu.LATEST,
        corfu.State.JUNK,
        corfu.Position(3, 1),
        compression,
        corfu.ClientSettings(ordered=True, timeout_s=7.0, compression=compression),
        LinkSettings(datagram_bytes_max=1400),
        parse_key(Path("cluster/audit.key").read_text()),
        *errors(),
        *history_values(),
    ]
    return [(type(each).__name__, each) for each in values]


def embedded_values(log):
    clicks = log.stream("clicks")
    new = clicks.record(b"mug" * 200, key="ada" * 200, headers={"h": "1"}, time=5)
    yield "new record", new
    yield "positions", log.append_many([new, clicks.record(None), b"bare"])
    yield "batch", next(log.scan_batches())
    yield "records", list(log.scan())
    yield "stream batch", next(clicks.scan_batches())
    with log.group("billing", streams=["clicks"]) as member:
        yield "member batch", next(iter(member.batches()))
    with log.queue("mailer", streams=["clicks"]) as queue:
        job = next(iter(queue))
        job.ack()
        yield "job", job
    log.table("stock").put("mug", "2")
    yield "change", next(log.table("stock").watch())
    yield "stats", log.stats


def cluster_values(open_log):
    """Yield what scans return for the entries of different writers, archived or not."""
    with open_log(dictionary="pages.dict") as log:
        bare = Path("streams-bare.txt").read_text().split()
        offsets = [corfu.Position.parse(each).offset for each in bare]
        for stream in ("clicks", "pages", "prices", "orders", "visits", "post.eu.parcels"):
            records = list(log.stream(stream).scan())
            offsets += [each.position.offset for each in records]
            yield f"record of {stream}", records[-1]
            yield f"batches of {stream}", list(log.stream(stream).scan_batches())
        for offset in sorted(set(offsets)):
            yield f"record {offset}", next(log.scan(offset, offset + 1))
        yield "stats", log.stats
    for offset in sorted(set(offsets)):
        for raw in (False, True):
            # A batch refers to its client's codec, whose state depends on what it has read.
            with open_log() as log:
                try:
                    batch = next(log.scan_batches(offset, offset + 1, raw=raw))
                except corfu.MissingCodecError as error:
                    yield f"error {offset}", error
                else:
                    yield f"batch {offset}, {raw=}", batch
                    yield f"batch {offset}, {raw=}, after its labels were used", batch


def stored_values():
    """Yield values of the embedded logs that the program has written."""
    with corfu.sync.local("embedded") as log:
        yield "queue stats", log.queue_stats("printer")
    with corfu.sync.local("embedded-3", file_bytes=4 << 20) as log:
        yield "history", log.transact(lambda tx: tx.scan("wiki", key="home"))


def values():
    yield from constructed_values()
    yield from stored_values()
    for codec in (None, "zstd", "lz4"):
        with (
            tempfile.TemporaryDirectory() as path,
            corfu.sync.local(path, compression=codec) as log,
        ):
            yield from ((f"embedded {codec}: {name}", each) for name, each in embedded_values(log))
    cluster = json.loads(Path("cluster/cluster.json").read_text())["cluster"]
    yield from cluster_values(
        lambda **more: corfu.sync.connect(cluster, key="cluster/audit.key", **more)
    )


def main(file):
    stored = {}
    for name, value in values():
        try:
            pickled = pickle.dumps(value)
        except (TypeError, AttributeError, pickle.PicklingError) as error:
            print(f"not picklable in this release: {name}: {error}")
            continue
        before = describe(value)
        stored[name] = pickled, describe(pickle.loads(pickled))
        # A member's batch becomes a list.
        assert stored[name][1] | {"type": before["type"]} == before, name
    Path(file).write_bytes(pickle.dumps(stored))


if __name__ == "__main__":
    main(sys.argv[1])

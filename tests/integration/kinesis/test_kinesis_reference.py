"""Compares a gateway's statuses and error types with kinesalite's.

Run `npm install kinesalite`, and set KINESALITE to the folder of the package.
"""

import asyncio
import base64
import contextlib
import json
import os
import re
from http.client import HTTPConnection

import pytest

from corfu.tools.lab.bench.peers.processes import PeerProcess, free_ports, wait_until
from corfu.types import SyncMode
from tests.integration.running import DEADLINE_S, local_cluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.skipif("KINESALITE" not in os.environ, reason="needs kinesalite"),
]

REQUEST_HEADERS = {
    "host": "test",
    "content-type": "application/x-amz-json-1.1",
    "x-amz-date": "20200101T000000Z",
    "authorization": "AWS4-HMAC-SHA256 Credential=test/20200101/us-east-1/kinesis/aws4_request, "
    "SignedHeaders=host, Signature=0",
}
"""kinesalite demands the form of a signature. Neither server verifies it."""

KINESALITE = "require(process.argv[1])({createStreamMs: 0, shardLimit: 100}).listen(%d, '%s')"

S, MISSING = {"StreamName": "s"}, {"StreamName": "missing"}
RECORD = {"PartitionKey": "k", "Data": "eA=="}
SHARD = [f"shardId-{number:012}" for number in range(10)]
START = {"ShardId": SHARD[0], "ShardIteratorType": "LATEST"}
SPLIT = {"ShardToSplit": SHARD[0], "NewStartingHashKey": "5"}
MERGE = {"ShardToMerge": SHARD[0], "AdjacentShardToMerge": SHARD[1]}
HOURS = "RetentionPeriodHours"

VALID = {
    "CreateStream": {"StreamName": "new", "ShardCount": 1},
    "DescribeStream": S | {"Limit": 1, "ExclusiveStartShardId": SHARD[0]},
    "DescribeStreamSummary": S,
    "ListStreams": {"Limit": 1, "ExclusiveStartStreamName": "a"},
    "ListShards": S | {"MaxResults": 10, "ExclusiveStartShardId": SHARD[0]},
    "PutRecord": S | RECORD | {"ExplicitHashKey": "1"},
    "PutRecords": S | {"Records": [RECORD]},
    "GetShardIterator": S | START,
    "GetRecords": {"ShardIterator": "invalid", "Limit": 1},
    "AddTagsToStream": S | {"Tags": {"a": "b"}},
    "ListTagsForStream": S | {"Limit": 1, "ExclusiveStartTagKey": "a"},
    "RemoveTagsFromStream": S | {"TagKeys": ["a"]},
    "IncreaseStreamRetentionPeriod": S | {HOURS: 48},
    "DecreaseStreamRetentionPeriod": S | {HOURS: 24},
    "SplitShard": MISSING | SPLIT,
    "MergeShards": MISSING | MERGE,
    "DeleteStream": MISSING,
}

SPECIAL = [
    ("Unknown", {}),
    ("CreateStream", S | {"ShardCount": 1}),
    ("PutRecord", S | RECORD | {"ExplicitHashKey": str(2**128)}),
    ("PutRecord", S | RECORD | {"Data": base64.b64encode(bytes(2**20 + 1)).decode()}),
    ("PutRecords", S | {"Records": [RECORD] * 501}),
    ("PutRecords", S | {"Records": [{}]}),
    ("PutRecords", S | {"Records": [RECORD | {"ExplicitHashKey": str(2**128)}]}),
    ("GetShardIterator", S | START | {"ShardId": SHARD[9]}),
    ("GetShardIterator", S | START | {"StartingSequenceNumber": "1"}),
    ("GetShardIterator", S | START | {"ShardIteratorType": "AT_TIMESTAMP"}),
    ("GetShardIterator", S | START | {"ShardIteratorType": "AT_TIMESTAMP", "Timestamp": 1e11}),
    ("GetShardIterator", S | START | {"ShardIteratorType": "AT_SEQUENCE_NUMBER"}),
    ("AddTagsToStream", S | {"Tags": {str(n): "" for n in range(51)}}),
    ("IncreaseStreamRetentionPeriod", S | {HOURS: 23}),
    ("DecreaseStreamRetentionPeriod", S | {HOURS: 100}),
    ("SplitShard", S | SPLIT | {"NewStartingHashKey": "0"}),
    ("SplitShard", S | SPLIT | {"ShardToSplit": SHARD[9]}),
    ("MergeShards", S | MERGE | {"AdjacentShardToMerge": SHARD[2]}),
    ("MergeShards", S | MERGE | {"AdjacentShardToMerge": SHARD[9]}),
]

OLDER_MODEL = re.compile(
    r"(StreamName|ShardCount) absent|RetentionPeriodHours empty|AddTagsToStream #"
)
"""The cases that violate a constraint of kinesalite which Amazon's model no longer has."""


def cases():
    """Yield each valid request, and its variants with one missing or invalid field."""
    yield "create", "CreateStream", S | {"ShardCount": 3}
    for operation, fields in VALID.items():
        yield operation, operation, fields
        for name, value in fields.items():
            wrong = {"absent": None, "type": True, "empty": type(value)()}
            if isinstance(value, str):
                wrong |= {"long": "a" * 601, "characters": "a b"}
            if name == "StreamName" and operation != "CreateStream":
                wrong["unknown"] = "missing"
            for how, other in wrong.items():
                yield f"{operation} {name} {how}", operation, fields | {name: other}
    for number, (operation, fields) in enumerate(SPECIAL):
        yield f"{operation} #{number}", operation, fields


def outcomes(port):
    found, connection = {}, HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)

    def send(operation, fields):
        target = {"x-amz-target": f"Kinesis_20131202.{operation}"}
        connection.request("POST", "/", json.dumps(fields), REQUEST_HEADERS | target)
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "{}")

    for name, operation, fields in cases():
        status, reply = send(operation, fields)
        found[name] = status, reply.get("__type")
        while name == "create" and "ACTIVE" not in str(send("DescribeStream", S)):
            pass
    connection.close()
    return found


async def test_statuses_and_error_types_agree_with_kinesalite(tmp_path):
    (port,) = free_ports(1)

    async def is_listening():
        with contextlib.suppress(ConnectionError):
            (await asyncio.open_connection("127.0.0.1", port))[1].close()
            return True
        return False

    shape = {"sequencers": 1, "chains": 1, "replicas": 1, "sync": SyncMode.OS}
    async with (
        local_cluster(tmp_path / "cluster", kinesis_gateways=1, **shape) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        argv = ["node", "-e", KINESALITE % (port, "127.0.0.1"), os.environ["KINESALITE"]]
        process = PeerProcess("kinesalite", argv, tmp_path, stack)
        await wait_until(is_listening, [process], "kinesalite is not ready")
        (gateway,) = (each for each in cluster.programs() if each.name.startswith("kinesis"))
        ours, theirs = [
            await asyncio.to_thread(outcomes, each) for each in (gateway.address.port, port)
        ]
    assert len(ours) > 200
    different = {name: (ours[name], theirs[name]) for name in ours if ours[name] != theirs[name]}
    assert all(OLDER_MODEL.search(name) for name in different), different
    statuses = {(own[0], other) for own, other in different.values()}
    assert statuses <= {(400, (400, "ValidationException"))}

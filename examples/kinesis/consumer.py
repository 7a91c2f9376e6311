"""Count the clicks in the stream `clicks` by page. Usage: consumer.py ENDPOINT."""

import json
import sys
from collections import Counter

import boto3

kinesis = boto3.client("kinesis", endpoint_url=sys.argv[1])
pages = Counter()
# Shards are listed after their parents, so each user's clicks are read in order.
for shard in kinesis.get_paginator("list_shards").paginate(StreamName="clicks").search("Shards"):
    iterator = kinesis.get_shard_iterator(
        StreamName="clicks", ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON"
    )["ShardIterator"]
    while iterator:
        reply = kinesis.get_records(ShardIterator=iterator)
        pages.update(json.loads(record["Data"])["page"] for record in reply["Records"])
        iterator = reply.get("NextShardIterator") if reply["MillisBehindLatest"] else None
for page, count in sorted(pages.items()):
    print(f"{page:10}{count:5}")
print(f"{'total':10}{pages.total():5}")

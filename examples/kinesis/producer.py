"""Put clicks into the stream `clicks`. Usage: producer.py ENDPOINT COUNT."""

import json
import sys

import boto3

PAGES = ("home", "search", "cart", "checkout")

kinesis = boto3.client("kinesis", endpoint_url=sys.argv[1])
pending = [
    {"PartitionKey": f"user-{n % 50}", "Data": json.dumps({"page": PAGES[n % len(PAGES)]})}
    for n in range(int(sys.argv[2]))
]
shards = set()
while pending:
    batch = pending[:500]
    results = kinesis.put_records(StreamName="clicks", Records=batch)["Records"]
    shards |= {result["ShardId"] for result in results if "ShardId" in result}
    # Single records can fail although the request succeeds. They are sent again.
    pending[:500] = [e for e, result in zip(batch, results, strict=True) if "ErrorCode" in result]
print(f"put {sys.argv[2]} clicks into {', '.join(sorted(shards))}")

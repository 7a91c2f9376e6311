#!/bin/sh
# Runs boto3 and the AWS CLI, unmodified, against this log. `make kinesis-example` runs:
#
#     corfu dev --kinesis --data NEW-FOLDER -- sh examples/kinesis/run.sh
#
# Without an `aws` command, it installs the CLI into a temporary folder (about 20 MB to fetch).
set -eu
endpoint=${AWS_ENDPOINT_URL_KINESIS:?start this with: make kinesis-example}
# A Python interpreter that has boto3 installed.
python=${PYTHON:-python3}
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP

# A gateway without a key accepts any credentials. Your own AWS settings are not used.
unset AWS_PROFILE AWS_DEFAULT_PROFILE AWS_SESSION_TOKEN
export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example AWS_DEFAULT_REGION=us-east-1
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null AWS_EC2_METADATA_DISABLED=true AWS_PAGER=

step() { printf '\n== %s\n' "$1"; }
kinesis() { "$aws" kinesis --endpoint-url "$endpoint" "$@"; }

if ! aws=$(command -v aws); then
    step "Installing the AWS CLI for this run"
    "$python" -m venv "$work/cli"
    "$work/cli/bin/pip" install --quiet --disable-pip-version-check --no-compile awscli
    aws=$work/cli/bin/aws
fi

step "The AWS CLI creates a stream with two shards"
kinesis create-stream --stream-name clicks --shard-count 2
kinesis list-streams --query StreamNames --output text

step "boto3 puts 1,000 clicks (producer.py)"
"$python" producer.py "$endpoint" 1000

step "The AWS CLI scales the stream to three shards, and boto3 puts 1,000 more"
kinesis update-shard-count --stream-name clicks --target-shard-count 3 --scaling-type UNIFORM_SCALING --output text
"$python" producer.py "$endpoint" 1000

step "The native API reads the same records, and appends one"
corfu read --stream clicks -n 3 --key-sep ' '
echo 'user-0 {"page": "native"}' | corfu append --stream clicks --key-sep ' ' >/dev/null

step "The AWS CLI reads the first record of a shard"
iterator=$(kinesis get-shard-iterator --stream-name clicks --shard-id shardId-000000000000 \
    --shard-iterator-type TRIM_HORIZON --query ShardIterator --output text)
kinesis get-records --shard-iterator "$iterator" --limit 1 --query Records --output json

step "boto3 reads all shards, parents before children, and counts the clicks (consumer.py)"
"$python" consumer.py "$endpoint"

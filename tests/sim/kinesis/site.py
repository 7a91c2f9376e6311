"""Test harness: Kinesis gateways in a simulated cluster, and clients that call them over ASGI."""

import asyncio
import base64
import json
import struct
import zlib
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

import cbor2
import pytest
from msgspec import structs

from corfu.client.services import reporting
from corfu.gateway.core.tasks import retry_until_available
from corfu.gateway.kinesis.app import BUFFER_BYTES_MAX, KinesisApp
from corfu.gateway.kinesis.authentication import Authenticator
from corfu.gateway.kinesis.service import KinesisService
from corfu.keys import Role
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.harness import as_test

JSON, CBOR = "application/x-amz-json-1.1", "application/x-amz-cbor-1.1"
HALF = str(2**127)


def shard(number):
    return f"shardId-{number:012}"


def arn(name):
    return f"arn:aws:kinesis:us-east-1:000000000000:stream/{name}"


class RefusedError(Exception):
    """An error response, or the type "Disconnected" if the gateway was killed."""

    def __init__(self, status, type_, message):
        super().__init__(f"{status} {type_}: {message}")
        self.status, self.type, self.message = status, type_, message


class Event(NamedTuple):
    name: str
    value: dict


class Exchange:
    """The client's side of one HTTP request. Its gateway runs until `task` is done."""

    def __init__(self, host, headers, pieces, method="POST", *, is_complete=True):
        self.status, self.headers, self.body = None, {}, bytearray()
        self.has_room, self._changed = asyncio.Event(), asyncio.Event()
        self.has_room.set()
        self._incoming = asyncio.Queue()
        for number, piece in enumerate(pieces, 1):
            more = number < len(pieces) or not is_complete
            self._incoming.put_nowait({"type": "http.request", "body": piece, "more_body": more})
        scope = {"type": "http", "method": method, "raw_path": b"/", "query_string": b""}
        scope["headers"] = [(n.lower().encode(), v.encode("latin-1")) for n, v in headers.items()]
        self.is_over = host.app is None
        if not self.is_over:
            host.exchanges[self] = None
            self.task = host.spawn(host.app(scope, self._incoming.get, self._send))
            host.group.run(self.task.add_done_callback, lambda _: host.end(self))

    def hang_up(self):
        self._incoming.put_nowait({"type": "http.disconnect"})

    def on_over(self):
        self.is_over = True
        self._changed.set()

    async def _send(self, message):
        if message["type"] == "http.response.start":
            self.status, self.headers = message["status"], dict(message["headers"])
        else:
            await self.has_room.wait()
            self.body += message["body"]
        self._changed.set()

    async def until(self, condition):
        while not (condition() or self.is_over):
            self._changed.clear()
            await self._changed.wait()

    async def result(self):
        """Return the decoded response, or raise RefusedError."""
        await self.until(lambda: False)
        if self.status is None or len(self.body) < int(self.headers[b"content-length"]):
            raise RefusedError(None, "Disconnected", "")
        value = decoded(self.headers[b"content-type"].decode(), self.body)
        if self.status != 200:
            raise RefusedError(self.status, value["__type"], value["message"])
        return value

    async def event(self):
        """Return the next event of a subscription, or None at its end."""
        body = self.body
        await self.until(lambda: len(body) >= 4 and len(body) >= int.from_bytes(body[:4]))
        if len(body) < 4 or len(body) < int.from_bytes(body[:4]):
            return None
        size, headers_size, checksum = struct.unpack_from(">III", body)
        message, body[:size] = bytes(body[:size]), b""
        assert checksum == zlib.crc32(message[:8])
        assert message[-4:] == zlib.crc32(message[:-4]).to_bytes(4)
        rest, headers = message[12 : 12 + headers_size], {}
        while rest:
            name, rest = rest[1 : 1 + rest[0]].decode(), rest[2 + rest[0] :]
            end = 2 + int.from_bytes(rest[:2])
            headers[name], rest = rest[2:end].decode(), rest[end:]
        value = decoded(headers[":content-type"], message[12 + headers_size : -4])
        return Event(headers[f":{headers[':message-type']}-type"], value)


def decoded(content_type, body):
    def with_data(value):
        return value | {"Data": base64.b64decode(value["Data"])} if "Data" in value else value

    return cbor2.loads(body) if content_type == CBOR else json.loads(body, object_hook=with_data)


class Client:
    """Sends requests to one gateway. With `credentials`, botocore signs them."""

    def __init__(self, host, content_type=JSON, credentials=None, *, skew_s=0):
        self.host, self.content_type, self.credentials = host, content_type, credentials
        self.skew_s = skew_s

    def prepare(self, operation, **fields):
        """Return the headers and the body of a request."""
        if self.content_type == CBOR:
            body = cbor2.dumps(fields)
        else:
            body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode()).encode()
        headers = {"host": "gateway", "content-type": self.content_type}
        headers["x-amz-target"] = f"Kinesis_20131202.{operation}"
        return self.signed(headers, body), body

    def signed(self, headers, body):
        if self.credentials is None:
            return headers
        from botocore import auth, awsrequest, credentials

        request = awsrequest.AWSRequest("POST", "http://gateway/", headers, body)
        now = datetime.fromtimestamp(self.host.wall_ms() / 1000 + self.skew_s, UTC)
        signer = auth.SigV4Auth(credentials.Credentials(*self.credentials), "kinesis", "eu-west-1")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(auth, "get_current_datetime", lambda: now)
            signer.add_auth(request)
        return {name.lower(): value for name, value in request.headers.items()}

    def begin(self, operation, **fields):
        headers, body = self.prepare(operation, **fields)
        return Exchange(self.host, headers, [body])

    async def __call__(self, operation, **fields):
        return await self.begin(operation, **fields).result()

    async def error(self, operation, **fields):
        """Return the type of the error with which a request is answered, or None."""
        return await error_of(self.begin(operation, **fields))

    async def create(self, name="s", shards=1, **more):
        await self("CreateStream", StreamName=name, ShardCount=shards, **more)

    async def put(self, data, key="k", name="s", **more):
        return await self("PutRecord", StreamName=name, Data=data, PartitionKey=key, **more)

    async def put_many(self, pairs, name="s"):
        records = [{"PartitionKey": key, "Data": data} for key, data in pairs]
        return await self("PutRecords", StreamName=name, Records=records)

    async def split(self, number, at=HALF, name="s"):
        await self("SplitShard", StreamName=name, ShardToSplit=shard(number), NewStartingHashKey=at)

    async def scale(self, count, name="s"):
        fields = {"TargetShardCount": count, "ScalingType": "UNIFORM_SCALING"}
        return await self("UpdateShardCount", StreamName=name, **fields)

    async def shards(self, name="s", **more):
        return (await self("ListShards", StreamName=name, **more))["Shards"]

    async def iterator(self, number=0, type_="TRIM_HORIZON", name="s", **more):
        fields = {"StreamName": name, "ShardId": shard(number), "ShardIteratorType": type_}
        return (await self("GetShardIterator", **fields, **more))["ShardIterator"]

    async def read(self, iterator):
        """Return all records from an iterator to the tail, or to the end of its shard."""
        records = []
        while True:
            page = await self("GetRecords", ShardIterator=iterator)
            records += page["Records"]
            if not page["MillisBehindLatest"]:
                return records
            iterator = page["NextShardIterator"]

    async def data(self, *arguments, **more):
        return data_of(await self.read(await self.iterator(*arguments, **more)))

    async def register(self, consumer="c", name="s"):
        reply = await self("RegisterStreamConsumer", StreamARN=arn(name), ConsumerName=consumer)
        return reply["Consumer"]["ConsumerARN"]

    async def subscribe(self, consumer, number=0, type_="TRIM_HORIZON", **more):
        fields = {"ConsumerARN": consumer, "ShardId": shard(number)}
        exchange = self.begin("SubscribeToShard", **fields, StartingPosition={"Type": type_} | more)
        await exchange.until(lambda: exchange.status)
        if exchange.status != 200:
            await exchange.result()
        assert await exchange.event() in (Event("initial-response", {}), None)
        return exchange


async def error_of(exchange):
    try:
        await exchange.result()
    except RefusedError as error:
        return error.type
    return None


def data_of(records):
    return [record["Data"] for record in records]


class KinesisHost:
    """A simulated machine that runs a Kinesis gateway."""

    def __init__(self, world, name):
        self.world, self.name = world, name
        self.app = self.group = None
        self.exchanges = {}

    def wall_ms(self):
        return int(self.world.loop.now * 1000)

    def spawn(self, work):
        return self.group.run(self.world.loop.create_task, work)

    async def start(self, key=None, *, on_lost="raise", buffer_bytes_max=BUFFER_BYTES_MAX):
        """Start the process, and return a client once it serves."""
        self.group = self.world.loop.group(f"{self.name}@{self.world.loop.now}")
        started = self.world.loop.create_future()
        task = self.spawn(self._start(key, on_lost, buffer_bytes_max))
        self.group.run(task.add_done_callback, started.set_result)
        (await started).result()
        return Client(self)

    async def _start(self, key, on_lost, buffer_bytes_max):
        log = self.world.gateway_log(key)
        await retry_until_available(log, log.open)
        authenticator = None if key is None else Authenticator(log)
        if authenticator is not None:
            await authenticator.check_mark()
        service = await retry_until_available(
            log, lambda: KinesisService.open(log, on_lost=on_lost)
        )
        await retry_until_available(
            log, lambda: service.catalog.catch_up(log.internals.deadline(None))
        )
        app = self.app = KinesisApp(service, authenticator, buffer_bytes_max)
        polls = [] if authenticator is None else [authenticator.access.run()]

        async def serve():
            async with reporting(
                log, lambda: app.report(f"http://{self.name}", "1.0"), service.reachability.on_reply
            ):
                await service.run()

        work = serve(), *polls
        self._tasks = [asyncio.ensure_future(each) for each in work]
        for task in self._tasks:
            task.add_done_callback(self._check)

    def _check(self, task):
        if not task.cancelled() and task.exception() is not None:
            self.world.fail(task.exception())

    def end(self, exchange):
        self.exchanges.pop(exchange, None)
        self._check(exchange.task)
        exchange.on_over()

    def kill(self):
        self.group.resume()
        self.group.kill()
        self.app = None
        exchanges, self.exchanges = self.exchanges, {}
        for exchange in exchanges:
            exchange.on_over()


class KinesisScenario(ArchiveScenario):
    def gateway_log(self, key):
        """Return an unopened client with the settings of `corfu gateway kinesis`."""
        options = self.options
        settings = structs.replace(options.client, timeout_s=10.0)
        self.options = replace(options, client=settings)
        self.client_key = lambda _role: key
        try:
            return self.open_client(False, None, Role.ADMIN if key is None else key.role)[0]
        finally:
            self.options = options
            del self.client_key

    async def kinesis(self, name="kinesis", *arguments, **options):
        """Start a gateway, and return a client of it."""
        return await KinesisHost(self, name).start(*arguments, **options)


def kinesis_test(gateways=0, *, archivers=0, **options):
    """Turn `async def test_x(scenario, ...)` into a test that runs in a new `KinesisScenario`."""
    return as_test(
        lambda body: KinesisScenario(gateways, archivers=archivers, **options).play(body)
    )

"""The S3 store against SeaweedFS, directly and through a proxy that injects faults."""

import asyncio
import random
import socket
import time
import traceback

import pytest

from corfu.archiver.stores.s3 import S3Limits, open_s3
from corfu.archiver.stores.store import BadFileError, StoreError, check_store
from tests.integration import s3
from tests.integration.s3 import CLOSE, HANG, KEY_ID, SECRET, TRUNCATE

pytestmark = [pytest.mark.processes, pytest.mark.more]

seaweed, bucket = s3.seaweed, s3.bucket

FAST = S3Limits(backoff_s=0.002)
TOKEN = "made-up-session-token"
SLOW_DOWN = (503, "SlowDown")
LARGE = random.Random(1).randbytes(9 << 20)

CALLS = {
    "put": lambda store: store.put("file", b"0123456789"),
    "get": lambda store: store.get("file", 2, 4),
    "sizes": lambda store: store.sizes(),
    "delete": lambda store: store.delete("file"),
}


@pytest.fixture
def proxy(seaweed, bucket, monkeypatch):
    with s3.fault_proxy(monkeypatch, seaweed.port) as running:
        yield running


@pytest.fixture
def failing_server(monkeypatch):
    """A proxy without a server behind it, for tests that give every request a fault."""
    with s3.fault_proxy(monkeypatch, 0) as running:
        monkeypatch.setenv("AWS_SESSION_TOKEN", TOKEN)
        yield running


async def failure_of(call):
    """Return the text of a StoreError that does not blame a file, and shows no credentials."""
    with pytest.raises(StoreError) as caught:
        await call
    assert not isinstance(caught.value, BadFileError)
    shown = "".join(traceback.format_exception(caught.value))
    assert not [each for each in (KEY_ID, SECRET, TOKEN) if each in shown]
    assert len(str(caught.value)) < 250
    return str(caught.value)


async def test_files_are_written_read_listed_and_deleted_under_their_prefix(bucket):
    store, neighbour = open_s3(f"{bucket}/a/shop/"), open_s3(f"{bucket}/a/shop2")
    await check_store(neighbour, "check")
    await neighbour.put("other", b"x")
    for name, data in {"ab": b"12345", "abc": LARGE, "b": b"", "c/d1": b"1", "c/e": b"1"}.items():
        await store.put(name, data)
    assert await store.sizes("ab") == {"ab": 5, "abc": len(LARGE)}
    assert await store.sizes("c/d") == {"c/d1": 1}
    assert await store.get("abc", 7, len(LARGE) - 7) == LARGE[7:]
    assert (await store.get("ab", 1, 3), await store.get("b", 0, 0)) == (b"234", b"")
    for name in ("abc", "abc", "c/d1", "c/e"):
        await store.delete(name)
    assert await store.sizes() == {"ab": 5, "b": 0}
    assert await open_s3(bucket).sizes("a/shop2") == {"a/shop2/other": 1}


async def test_missing_or_short_file_is_named(bucket):
    store = open_s3(bucket)
    await store.put("short", b"12345")
    await store.put("empty", b"")
    reads = [("gone", 0, 1), ("gone", 0, 0), ("empty", 0, 1)]
    for read in [*reads, *(("short", position, 3) for position in (3, 5, 100))]:
        with pytest.raises(BadFileError, match=read[0]) as caught:
            await store.get(*read)
        assert caught.value.name == read[0]


@pytest.mark.usefixtures("bucket")
async def test_missing_bucket_is_neither_a_missing_file_nor_an_empty_store():
    store = open_s3("s3://no-such-bucket/shop")
    for name in ("get", "sizes", "delete"):
        assert "the bucket does not exist" in await failure_of(CALLS[name](store))
    assert "the bucket does not exist" in await failure_of(check_store(store, "check"))
    assert "s3://no-such-bucket/shop" in await failure_of(CALLS["put"](store))


@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
async def test_wrong_credentials_name_the_variables(bucket, monkeypatch, variable):
    monkeypatch.setenv(variable, TOKEN)
    for call in CALLS.values():
        assert variable in await failure_of(call(open_s3(bucket)))


async def test_temporary_faults_are_retried(bucket, proxy):
    store = open_s3(bucket, FAST)
    for fault in (SLOW_DOWN, (500, "InternalError"), (429, "TooManyRequests"), CLOSE):
        results = []
        for call in CALLS.values():
            proxy.fail_next(fault, fault, fault)
            results.append(await call(store))
        assert results == [None, b"2345", {"file": 10}, None]
    assert len(proxy.requests) == 4 * 4 * len(CALLS)


async def test_interrupted_transfer_is_not_a_short_file(bucket, proxy):
    store = open_s3(bucket, FAST)
    proxy.fail_next(TRUNCATE)
    await store.put("file", LARGE)
    proxy.fail_next(TRUNCATE, TRUNCATE)
    assert await store.get("file", 0, len(LARGE)) == LARGE
    proxy.fault = lambda: TRUNCATE
    assert "closed the connection" in await failure_of(store.get("file", 0, len(LARGE)))
    assert "closed the connection" in await failure_of(store.sizes())


async def test_listing_of_several_pages_is_complete_or_fails(bucket, proxy, seaweed, monkeypatch):
    store = open_s3(f"{bucket}/shop", FAST)
    s3.use_endpoint(monkeypatch, seaweed.port)
    direct = open_s3(f"{bucket}/shop")
    names = [f"file-{number:04}" for number in range(2100)]
    for at in range(0, len(names), 20):
        await asyncio.gather(*(direct.put(name, b"x") for name in names[at : at + 20]))
    proxy.fail_next(None, SLOW_DOWN, CLOSE, None, SLOW_DOWN)
    assert await store.sizes() == dict.fromkeys(names, 1)
    assert len(set(proxy.requests)) == 3
    assert len(await store.sizes("file-20")) == 100
    for prefix in ("file-001", "file-205"):
        proxy.requests.clear()
        assert (len(await store.sizes(prefix)), len(proxy.requests)) == (10, 1)
    proxy.fail_next(None, *[SLOW_DOWN] * 100)
    assert "SlowDown" in await failure_of(store.sizes())


@pytest.mark.parametrize(
    ("fault", "text", "is_retried"),
    [
        (SLOW_DOWN, "limits the request rate: try again later (503 SlowDown)", True),
        ((500, "InternalError"), "has failed: try again later (500 InternalError)", True),
        ((403, "AccessDenied"), "access is denied", False),
        ((400, "ExpiredToken"), "the credentials have expired", False),
        ((404, ""), "check the URL and AWS_ENDPOINT_URL (404)", False),
        ((301, "PermanentRedirect"), "set AWS_REGION", False),
        (CLOSE, "has closed the connection", True),
    ],
)
async def test_lasting_fault_is_explained_after_bounded_retries(
    failing_server, fault, text, is_retried
):
    failing_server.fault = lambda: fault
    for call in CALLS.values():
        failing_server.requests.clear()
        assert text in await failure_of(call(open_s3("s3://shop", FAST)))
        assert len(failing_server.requests) == 1 + is_retried * FAST.retries


async def test_hanging_server_ends_every_call(failing_server):
    failing_server.fault = lambda: HANG
    limits = S3Limits(request_s=0.2, retry_s=0.3, backoff_s=0.002, bytes_per_s_min=50 << 20)
    store, began = open_s3("s3://shop", limits), time.monotonic()
    large = store.put("file", LARGE), store.get("file", 0, len(LARGE))
    for text in await asyncio.gather(
        *map(failure_of, [*large, *(c(store) for c in CALLS.values())])
    ):
        assert "does not answer in time" in text
    assert time.monotonic() - began < 10


async def test_unreachable_server_is_named(monkeypatch):
    # A socket that is bound but does not listen refuses connections.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        s3.use_endpoint(monkeypatch, port)
        for call in CALLS.values():
            text = await failure_of(call(open_s3("s3://shop", FAST)))
            assert f"127.0.0.1:{port} cannot be reached: check AWS_ENDPOINT_URL" in text

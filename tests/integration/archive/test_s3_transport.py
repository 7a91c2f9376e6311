"""The S3 store with slow links, strict buckets, private CAs, proxies and profiles."""

import asyncio
import base64
import hashlib
import json
import os
import socket
import ssl
import subprocess
from datetime import timedelta

import pytest

from corfu.archiver.stores import s3_credentials, s3_environment
from corfu.archiver.stores.s3 import S3Limits, open_s3
from corfu.archiver.stores.store import StoreError
from corfu.tools.cli.local.free_ports import HOST
from tests.integration.archive.memory_bucket import memory_bucket
from tests.integration.s3 import KEY_ID, use_endpoint

pytestmark = [pytest.mark.processes, pytest.mark.more]

URL, FAST = "s3://shop", S3Limits(backoff_s=0.002)
CHECKSUM = "x-amz-checksum-sha256"
FIVE_MBIT = 625_000


@pytest.fixture
def server(monkeypatch):
    with memory_bucket() as running:
        use_endpoint(monkeypatch, running.server_port)
        yield running


async def round_trip(store, data=b"0123456789", name="file"):
    await store.put(name, data)
    assert await store.get(name, 0, len(data)) == data
    await store.delete(name)


def methods(server):
    return [each.command for each in server.requests]


async def test_concurrent_transfers_share_a_slow_link_without_a_timeout(server):
    server.bytes_per_s, store = FIVE_MBIT, open_s3(URL, S3Limits(request_s=2))
    await asyncio.gather(*(round_trip(store, bytes(200_000), f"f{n}") for n in range(10)))
    assert len(server.requests) == 30


@pytest.mark.long
async def test_whole_archive_file_crosses_a_slow_link(server):
    server.bytes_per_s = FIVE_MBIT
    await round_trip(open_s3(URL), bytes(64 << 20))
    assert methods(server) == ["PUT", "GET", "DELETE"]


async def test_request_timeout_is_retried_a_bounded_number_of_times(server):
    store = open_s3(URL, FAST)
    server.refusal = lambda _: (400, "RequestTimeout") if len(server.requests) % 3 else None
    await round_trip(store)
    server.refusal = lambda _: (400, "RequestTimeout")
    with pytest.raises(StoreError, match=r"check the network \(400 RequestTimeout\)"):
        await store.put("file", b"x")
    assert len(server.requests) == 9 + 1 + FAST.retries


async def test_transfer_that_fails_after_the_time_for_retries_is_repeated(server):
    server.refusal = lambda _: (500, "InternalError") if len(server.requests) in (1, 3) else None
    await round_trip(open_s3(URL, S3Limits(retry_s=0, backoff_s=0.002)), bytes(2 << 20))
    assert methods(server) == ["PUT", "PUT", "GET", "GET", "DELETE"]


async def test_uploads_have_a_checksum_unless_the_store_refuses_it(server):
    store = open_s3(URL, FAST)
    await round_trip(store, b"data")
    assert methods(server) == ["PUT", "GET", "DELETE"]
    sent = base64.b64decode(server.requests[0].headers[CHECKSUM])
    assert sent == hashlib.sha256(b"data").digest()
    server.refusal = lambda request: (400, "BadDigest") if CHECKSUM in request.headers else None
    with pytest.raises(StoreError, match="BadDigest"):
        await store.put("file", b"x")
    server.requests.clear()
    server.refusal = lambda each: (400, "InvalidArgument") if CHECKSUM in each.headers else None
    for name in "ab":
        await store.put(name, b"x")
    assert [CHECKSUM in each.headers for each in server.requests] == [True, False, False]


@pytest.fixture
def tls(tmp_path):
    """A server's TLS context, whose certificate is in `tmp_path / "ca.pem"`."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bucket "
        f"-addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE "
        "-keyout key.pem -out ca.pem"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ca.pem", tmp_path / "key.pem")
    return context


async def test_private_certificate_is_trusted_only_with_the_bundle(tls, tmp_path, monkeypatch):
    with memory_bucket(tls) as server:
        use_endpoint(monkeypatch, server.server_port)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{HOST}:{server.server_port}")
        with pytest.raises(StoreError, match="not trusted: name its CA in AWS_CA_BUNDLE"):
            await round_trip(open_s3(URL, FAST))
        for wrong in ("missing.pem", "key.pem"):
            monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / wrong))
            with pytest.raises(StoreError, match="AWS_CA_BUNDLE"):
                open_s3(URL)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        await round_trip(open_s3(URL, FAST))


@pytest.mark.parametrize(
    ("scheme", "variable"),
    [("http", "http_proxy"), ("https", "HTTPS_PROXY"), ("https", "ALL_PROXY")],
)
async def test_proxy_is_used_unless_the_host_is_excluded(
    server, tls, tmp_path, monkeypatch, scheme, variable
):
    with socket.socket() as closed:
        closed.bind((HOST, 0))
        server.tunnel, refusing = tls, f"{HOST}:{closed.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"{scheme}://{refusing}")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        monkeypatch.setenv(variable, f"http://user:hidden@{HOST}:{server.server_port}")
        with pytest.raises(StoreError, match=f"{refusing} cannot be reached"):
            await round_trip(open_s3(URL, FAST))
        for name in ("NO_PROXY", "no_proxy"):
            monkeypatch.delenv(name)
        await round_trip(open_s3(URL, FAST))
        login = server.requests[0].headers["Proxy-Authorization"].removeprefix("Basic ")
        assert base64.b64decode(login) == b"user:hidden"
        monkeypatch.setenv(variable, f"http://user:hidden@{refusing}")
        with pytest.raises(StoreError, match=f"through {variable.upper()}") as caught:
            await round_trip(open_s3(URL, FAST))
        assert "hidden" not in str(caught.value)


@pytest.fixture
def config(server, tmp_path, monkeypatch):
    """AWS's config file, which is the only source of keys and of the region."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return tmp_path / "config"


def keys(name):
    return f"aws_access_key_id = {name}\naws_secret_access_key = made-up\n"


async def signer(server, store):
    """Return the key id and the region with which a store signs."""
    await round_trip(store)
    scope = server.requests[-1].headers["Authorization"].split("Credential=")[1].split("/")
    return scope[0], scope[2]


async def test_profile_provides_what_the_variables_do_not(server, config, tmp_path, monkeypatch):
    printed = {"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "made-up"}
    (tmp_path / "keys.json").write_text(json.dumps(printed))
    config.write_text(
        f"[default]\n{keys('DEFAULT')}"
        f"[profile backup]\nregion = eu-west-1\ncredential_process = cat {tmp_path}/keys.json\n"
    )
    assert await signer(server, open_s3(URL)) == ("DEFAULT", "us-east-1")
    monkeypatch.setenv("AWS_PROFILE", "backup")
    assert await signer(server, open_s3(URL)) == ("PROCESS", "eu-west-1")
    monkeypatch.setenv("AWS_REGION", "eu-north-1")
    assert await signer(server, open_s3(URL)) == ("PROCESS", "eu-north-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up")
    assert await signer(server, open_s3(URL)) == (KEY_ID, "eu-north-1")


@pytest.mark.parametrize("section", ["", "services = own\n[services own]\ns3 =\n  "])
def test_profile_provides_the_endpoint(server, config, monkeypatch, section):
    endpoint = f"http://{HOST}:{server.server_port}"
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    config.write_text(f"[default]\n{section}endpoint_url = {endpoint}\n")
    assert s3_environment.read_environment().endpoint == endpoint
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "made-up")
    assert s3_environment.read_environment().endpoint == endpoint


def test_empty_variables_count_as_unset(server, config, monkeypatch):
    config.write_text("[default]\nmax_attempts = 7\n")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "")
    monkeypatch.setenv("AWS_CA_BUNDLE", "")
    assert s3_environment.read_environment().attempts == 7
    assert {"AWS_MAX_ATTEMPTS", "AWS_CA_BUNDLE"}.isdisjoint(os.environ)


async def test_rotated_keys_of_a_profile_are_used_without_a_restart(server, config, monkeypatch):
    monkeypatch.setattr(s3_credentials, "_CREDENTIALS_LIFETIME", timedelta(0))
    config.write_text(f"[default]\n{keys('FIRST')}")
    store = open_s3(URL)
    assert (await signer(server, store))[0] == "FIRST"
    config.write_text(f"[default]\n{keys('SECOND')}")
    assert (await signer(server, store))[0] == "SECOND"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[profile other]\n", "'backup' does not exist"),
        ("hidden", "is malformed"),
        ("[profile backup]\n", "provides no credentials"),
        ("[profile backup]\ncredential_process = echo hidden\n", "provides no credentials"),
        ("[profile backup]\n" + keys("hidden\n  line"), "provides no credentials"),
    ],
)
async def test_unusable_profile_is_explained(server, config, monkeypatch, text, error):
    config.write_text(text)
    monkeypatch.setenv("AWS_PROFILE", "backup")
    with pytest.raises(StoreError, match=error) as caught:
        await round_trip(open_s3(URL, FAST))
    assert "hidden" not in str(caught.value)
    assert not server.requests


@pytest.mark.parametrize(
    "refusal", [(409, "OperationAborted"), (400, "ThrottlingException"), (503, "SlowDown")]
)
async def test_transient_refusal_gets_the_configured_attempts(server, monkeypatch, refusal):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "3")
    server.refusal = lambda _: refusal
    with pytest.raises(StoreError, match="try again later"):
        await open_s3(URL, FAST).put("file", b"x")
    assert len(server.requests) == 3


async def test_key_that_is_not_a_path_does_not_break_a_listing(server):
    row = "<Contents><Key>p/{}</Key><Size>3</Size><LastModified>{}</LastModified></Contents>"
    rows = "".join(
        row.format(key, "2026-01-01T00:00:00Z") for key in ("a", "b//c", "d/../e", "f/g")
    )
    server.files["/shop"] = f"<ListBucketResult>{rows}</ListBucketResult>".encode()
    assert await open_s3(f"{URL}/p").sizes() == {"a": 3, "f/g": 3}


async def test_container_role_is_used_with_empty_keys_and_named_when_it_fails(
    server, tmp_path, monkeypatch
):
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "PROFILE"):
        monkeypatch.setenv(f"AWS_{name}", "")
    role = dict.fromkeys(("AccessKeyId", "SecretAccessKey", "Token"), "ROLE")
    server.files["/role"] = json.dumps(role | {"Expiration": "2099-01-01T00:00:00Z"}).encode()
    url, token = f"http://{HOST}:{server.server_port}/role", tmp_path / "token"
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(token))
    store = open_s3(URL, FAST)
    for error, next_text in (("No such file", "hidden\n"), ("line break", "hidden")):
        with pytest.raises(StoreError, match=f"role provides no credentials .*{error}"):
            await round_trip(store)
        token.write_text(next_text)
    assert (await signer(server, store))[0] == "ROLE"
    server.refusal = lambda _: (404, "NotFound")
    with pytest.raises(StoreError, match="check AWS_CONTAINER_CREDENTIALS_FULL_URI"):
        await round_trip(open_s3(URL, FAST))

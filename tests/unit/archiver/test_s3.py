"""The checks of `open_s3`, which sends no request."""

import os
import sys

import pytest

from corfu.archiver.stores.s3 import _explain, open_s3, parse_s3_url
from corfu.archiver.stores.s3_environment import http_endpoints
from corfu.archiver.stores.store import StoreError
from corfu.cluster.exposure import Exposure, exposure_of
from tests.integration.s3 import use_endpoint


@pytest.fixture(autouse=True)
def _variables(monkeypatch):
    use_endpoint(monkeypatch, 1)


@pytest.mark.parametrize(
    ("server_time", "text"),
    [("2026-05-01T12:00:00Z", "is 20 min ahead of the"), ("2026-13-01T12:00:00Z", "differs from")],
)
def test_refused_signature_names_the_clock_difference(server_time, text):
    response = (
        "status code: 403: <Code>RequestTimeTooSkewed</Code>"
        f"<RequestTime>20260501T122000Z</RequestTime><ServerTime>{server_time}</ServerTime>"
    )
    assert text in _explain(OSError(response), "the server")[1]


@pytest.mark.rule("closed-by-default")
@pytest.mark.parametrize(
    ("url", "is_exposed"),
    [
        ("http://store.invalid", True),
        ("http://[2001:db8::1]:9000/s3", True),
        ("http://localhost:9000", False),
        ("https://store.invalid", False),
    ],
)
def test_endpoint_beyond_loopback_needs_tls_or_consent(monkeypatch, url, is_exposed):
    monkeypatch.setenv("AWS_ENDPOINT_URL", url)
    assert (Exposure.S3_OVER_HTTP in map(exposure_of, http_endpoints("backup"))) == is_exposed
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    assert {*map(exposure_of, http_endpoints("backup"))} <= {None}


def test_url_gives_bucket_and_prefix():
    assert parse_s3_url("s3://shop") == parse_s3_url("s3://shop/") == ("shop", "")
    assert parse_s3_url("s3://my.shop/logs/env=1/") == ("my.shop", "logs/env=1")


@pytest.mark.parametrize(
    "url",
    ["", "s3://", "s3:/shop", "gs://shop", "s3://shop//a", "s3://shop/../a", "s3://shop/a b"],
)
def test_invalid_url_is_refused(url):
    with pytest.raises(StoreError, match="write s3://BUCKET/PREFIX"):
        open_s3(url)


@pytest.mark.parametrize("url", ["s3://id:hidden@shop", "s3://shop?secret=hidden"])
def test_url_with_credentials_is_refused_and_not_repeated(url):
    with pytest.raises(StoreError, match="cannot have credentials") as caught:
        open_s3(url)
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:65536"),
        ("AWS_ENDPOINT_URL_S3", "http://id:hidden@127.0.0.1:1"),
        ("AWS_SECRET_ACCESS_KEY", "hidden\n"),
        ("AWS_SESSION_TOKEN", "hidden\r"),
        ("AWS_REGION", "eu west"),
    ],
)
def test_invalid_variable_is_named_and_not_repeated(monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    with pytest.raises(StoreError, match=name) as caught:
        open_s3("s3://shop")
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize("name", ["AWS_REGION", "AWS_ENDPOINT_URL_S3"])
def test_empty_variable_is_ignored_and_hidden_from_obstore(monkeypatch, name):
    monkeypatch.setenv(name, "")
    open_s3("s3://shop")
    assert name not in os.environ


def test_missing_credentials_are_an_error_unless_the_instance_role_is_allowed(monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StoreError, match="there are no credentials"):
        open_s3("s3://shop")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    open_s3("s3://shop")


def test_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(StoreError, match=r"pip install 'corfu-log\[s3\]'"):
        open_s3("s3://shop")

"""Access control of the console, tested directly against the ASGI application."""

from __future__ import annotations

import asyncio
import sys
from typing import Any
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from corfu.tools.console.actions import ActionRunner
from corfu.tools.console.app import application
from corfu.tools.console.command import console
from corfu.tools.console.monitor import ClusterMonitor

HOST = "log.example:9780"
JSON = "application/json"
TOKEN = {"authorization": "Bearer secret"}
COOKIE = {"cookie": "corfu_token_9780=secret"}


def call(
    method: str,
    target: str,
    headers: dict[str, str],
    body: bytes = b"",
    *,
    token: str | None = "secret",
    is_admin: bool = True,
) -> tuple[int, dict[str, str], bytes]:
    """Send one request to an application of its own; return status, headers and body."""
    monitor = ClusterMonitor("127.0.0.1:1")
    actions = ActionRunner(monitor, lambda _line: None) if is_admin else None
    path, _, query = target.partition("?")
    lines = {"host": HOST, **headers}
    scope = {
        "type": "http",
        "http_version": "1.1",
        "method": method,
        "scheme": "http",
        "server": ("127.0.0.1", 9780),
        "client": ("127.0.0.1", 4711),
        "path": path,
        "raw_path": quote(path).encode(),
        "query_string": query.encode(),
        "root_path": "",
        "headers": [(name.encode(), value.encode()) for name, value in lines.items()],
    }
    sent: list[Any] = []

    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(message: Any) -> None:
        sent.append(message)

    asyncio.run(application(monitor, token, actions)(scope, receive, send))
    reply_headers = {name.decode().lower(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], reply_headers, b"".join(each.get("body", b"") for each in sent[1:])


def post(headers: dict[str, str], body: bytes = b"{}", **more: Any) -> int:
    return call("POST", "/deeds", {"content-type": JSON, **headers}, body, **more)[0]


@pytest.mark.parametrize(
    "target",
    [
        "/",
        "/console.js",
        "/records",
        "/record",
        "/streams",
        "/groups",
        "/metrics",
        "/events",
        "/state",
    ],
)
def test_page_requires_the_token(target: str) -> None:
    for headers in ({}, {"authorization": "Bearer other"}, {"cookie": "corfu_token_9781=secret"}):
        assert call("GET", target, headers)[0] == 401


def test_browser_without_the_token_is_asked_for_it() -> None:
    status, headers, page = call("GET", "/", {"accept": "text/html,*/*"})
    assert (status, headers["content-type"]) == (401, "text/html; charset=utf-8")
    assert b'name="token"' in page
    assert call("GET", "/console.css", {})[0] == 200


def test_wrong_or_outdated_token_gets_a_message() -> None:
    html = {"accept": "text/html"}
    assert b"Wrong" not in call("GET", "/", html)[2]
    status, _, page = call("GET", "/?token=<b>guess", html)
    assert (status, b"Wrong token" in page, b"guess" in page) == (401, True, False)
    assert b"has changed" in call("GET", "/", {**html, "cookie": "corfu_token_9780=old"})[2]
    assert b"Wrong token" in call("GET", "/metrics", {"authorization": "Bearer other"})[2]


def test_token_in_the_address_becomes_a_cookie_that_other_sites_cannot_use() -> None:
    status, headers, _ = call("GET", "/?token=secret", {})
    assert (status, headers["location"]) == (303, "/")
    cookie = headers["set-cookie"].lower()
    assert cookie.startswith("corfu_token_9780=secret;")
    assert "httponly" in cookie
    assert "samesite=strict" in cookie
    assert call("GET", "/", COOKIE)[0] == 200


def test_change_is_accepted_from_the_page_and_from_a_program() -> None:
    # 400: the request passed the access checks, and its body is invalid.
    assert post(TOKEN) == 400
    assert post({**COOKIE, "origin": f"http://{HOST}"}) == 400
    assert post({**COOKIE, "sec-fetch-site": "same-origin", "origin": "https://proxy"}) == 400


def test_change_without_the_token_is_refused() -> None:
    assert post({}) == 401
    assert post({"cookie": "corfu_token_9780=other"}) == 401


@pytest.mark.parametrize(
    "origin", ["http://evil.example", "http://log.example:3000", "https://log.example", "null"]
)
def test_change_from_a_page_of_another_site_is_refused(origin: str) -> None:
    # Also of another port of the same host: there the browser sends the cookie along.
    assert post({**COOKIE, "origin": origin}) == 403


@pytest.mark.parametrize("fetch_site", ["cross-site", "same-site", "none"])
def test_change_with_a_cross_site_fetch_header_is_refused(fetch_site: str) -> None:
    assert post({**COOKIE, "sec-fetch-site": fetch_site, "origin": f"http://{HOST}"}) == 403


@pytest.mark.parametrize(
    "kind", ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data; boundary=a"]
)
def test_change_that_a_form_could_send_is_refused(kind: str) -> None:
    assert post({**COOKIE, "content-type": kind}) == 415


def test_console_without_allow_admin_has_no_way_to_change_anything() -> None:
    for target in ("/deeds", "/plan"):
        headers = {**TOKEN, "content-type": JSON}
        assert call("POST", target, headers, b"{}", is_admin=False)[0] == 404
    assert call("GET", "/admin.js", TOKEN, is_admin=False)[0] == 404
    assert call("GET", "/admin.js", TOKEN)[0] == 200


@pytest.mark.parametrize(
    "request_body",
    [
        b"",
        b"[]",
        b'{"do": "format"}',
        b'{"do": "drain"}',
        b'{"do": "drain", "unit": "1"}',
        b'{"do": "trim", "offset": -1}',
        b'{"do": "trim", "offset": 9223372036854775807}',
        b'{"do": "drain", "unit": 1, "force": true}',
        b'{"do": "drain", "unit": 1' + b" " * 2000 + b"}",
    ],
)
def test_invalid_action_request_is_rejected_with_a_message(request_body: bytes) -> None:
    status, _, body = call("POST", "/plan", {**TOKEN, "content-type": JSON}, request_body)
    assert status == 400
    assert body.startswith(b'{"error":"')


def test_page_without_a_token_requires_a_loopback_host_name() -> None:
    assert call("GET", "/", {}, token=None, is_admin=False)[0] == 421
    assert call("GET", "/", {"host": "localhost:9780"}, token=None, is_admin=False)[0] == 200


def test_everything_is_served_under_a_policy_that_allows_no_other_host() -> None:
    _, headers, _ = call("GET", "/", TOKEN)
    assert "default-src 'none'" in headers["content-security-policy"]
    assert "frame-ancestors 'none'" in headers["content-security-policy"]


@pytest.mark.parametrize("module", ["uvicorn", "corfu.tools.console.server"])
def test_only_a_missing_package_is_reported_as_a_missing_extra(module, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    result = CliRunner().invoke(console, ["--cluster", "127.0.0.1:1", "--listen", "127.0.0.1:0"])
    assert result.exit_code
    assert ("corfu-log[console]" in f"{result.output}{result.exception}") == (module == "uvicorn")

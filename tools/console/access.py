"""Access control of the console: token authentication and cross-site request checks."""

from __future__ import annotations

import hmac

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from corfu.cluster.browser_requests import (
    CROSS_SITE_TEXT,
    SAFE_METHODS,
    is_cross_site,
    is_foreign_host,
)

PUBLIC_PATHS = ("/livez", "/readyz", "/console.css")

_HEADERS = {
    # Allow only resources from this process: no other hosts and no inline scripts.
    "content-security-policy": "default-src 'none'; connect-src 'self'; script-src 'self'; "
    "style-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'self'; "
    "frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
}
_PROBLEM_PLACEHOLDER = b"<!-- problem -->"


class AccessMiddleware:
    """ASGI middleware that requires the token or, if there is none, a loopback host name."""

    def __init__(self, app: ASGIApp, token: str | None, login_page: bytes) -> None:
        """Wrap `app`. `login_page` is the HTML page that asks for the token."""
        self._app = app
        self._token = token
        self._login_page = login_page

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        refused = self._check_token(request)
        if refused is None and request.method not in SAFE_METHODS:
            refused = _check_same_origin(request)
        await (refused or self._app)(scope, receive, _with_headers(send))

    def _check_token(self, request: Request) -> Response | None:
        if request.url.path in PUBLIC_PATHS:
            return None
        if self._token is None:
            if not is_foreign_host(request.headers):
                return None
            return PlainTextResponse(
                "open the console at 127.0.0.1, or start it with --token\n", 421
            )
        # Name the cookie by port: browsers share cookies among all ports of a host.
        cookie = f"corfu_token_{request.url.port or request.url.scheme}"
        given = request.query_params.get("token", "")
        if request.url.path == "/" and self._matches(given):
            # Move the token into a cookie, so that it disappears from the address bar.
            answer = Response(status_code=303, headers={"location": "/"})
            is_tls = request.url.scheme == "https"
            answer.set_cookie(cookie, given, secure=is_tls, httponly=True, samesite="strict")
            return answer
        bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
        if self._matches(bearer) or self._matches(request.cookies.get(cookie, "")):
            return None
        problem = ""
        if bearer or (request.url.path == "/" and "token" in request.query_params):
            problem = "Wrong token. Try again."
        elif cookie in request.cookies:
            problem = "The console's token has changed. Enter the new one."
        if request.url.path == "/" and "text/html" in request.headers.get("accept", ""):
            page = self._login_page.replace(_PROBLEM_PLACEHOLDER, problem.encode())
            return Response(page, 401, media_type="text/html")
        hint = "open /?token=TOKEN, or send Authorization: Bearer TOKEN\n"
        return PlainTextResponse(f"{problem}\n{hint}".lstrip(), 401)

    def _matches(self, given: str) -> bool:
        token = self._token
        return bool(token) and hmac.compare_digest(given.encode(), (token or "").encode())


def _check_same_origin(request: Request) -> Response | None:
    """Reject cross-site requests, which a browser would send with the console's cookie."""
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/json":
        # Forms cannot send this type, and a cross-site script needs a CORS preflight, which the
        # console never grants.
        return PlainTextResponse("the content type must be application/json\n", 415)
    is_refused = is_cross_site(request.headers)
    return PlainTextResponse(f"{CROSS_SITE_TEXT}\n", 403) if is_refused else None


def _with_headers(send: Send) -> Send:
    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            more = [(name.encode(), value.encode()) for name, value in _HEADERS.items()]
            message["headers"] = [*message.get("headers", []), *more]
        await send(message)

    return sending

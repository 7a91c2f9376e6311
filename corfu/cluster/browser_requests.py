"""Checks that keep a web page from using an HTTP server through its visitor's browser. No I/O.

The console and the gateways share them. Header names are in lower case.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

from .addresses import LOOPBACK_HOSTS

SAFE_METHODS = ("GET", "HEAD")
CROSS_SITE_TEXT = "cross-site requests are not allowed"


def is_foreign_host(headers: Mapping[str, str], own: Collection[str] = ()) -> bool:
    """Return True if a request names a host other than loopback and the server's `own`.

    A server without logins needs this check against DNS rebinding: another site can resolve its
    own name to the server's address, and its pages then have the server's origin.
    """
    if "host" not in headers:
        return False
    try:
        return urlsplit(f"//{headers['host']}").hostname not in (*LOOPBACK_HOSTS, *own)
    except ValueError:
        return True


def is_cross_site(headers: Mapping[str, str]) -> bool:
    """Return True if a page of another site has sent a request.

    Another port of the same host counts as another site, although cookies ignore the port.
    """
    if (fetch_site := headers.get("sec-fetch-site")) is not None:
        return fetch_site != "same-origin"
    origin = headers.get("origin")
    return origin is not None and origin.partition("://")[2] != headers.get("host")

"""An OAuth issuer on loopback, with discovery, a JWKS and the client credentials grant."""

import contextlib
import json
import ssl
import threading
import time
from base64 import b64decode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

from cryptography.hazmat.primitives.asymmetric import rsa

from tests.issuer import Issuer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server.issuer
        if self.path == "/jwks":
            self._respond(issuer.jwks(), 503 if issuer.is_down else 200)
        elif self.path == "/protected":
            is_valid = self.headers["authorization"] == "Bearer valid"
            self._respond(issuer.jwks(), 200 if is_valid else 401)
        elif self.path == "/moved":
            self._respond(b"", 302, location="/jwks")
        else:
            self._respond(json.dumps({"token_endpoint": f"{issuer.url}/token"}).encode())

    def do_POST(self):
        """Issue a token. The client id is its name, and the secret is its lifetime in seconds."""
        form = parse_qs(self.rfile.read(int(self.headers["content-length"])).decode())
        if basic := self.headers["authorization"]:
            name, lifetime_s = b64decode(basic.split()[1]).decode().split(":")
        else:
            [name], [lifetime_s] = form["client_id"], form["client_secret"]
        token = self.server.issuer.token(name, int(lifetime_s), iat=int(time.time()))
        self._respond(json.dumps({"access_token": token, "expires_in": int(lifetime_s)}).encode())

    def _respond(self, body, status=200, **headers):
        self.send_response(status)
        for header in (
            {"content-type": "application/json", "content-length": len(body)} | headers
        ).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def issuer_server(*certificate):
    """Yield an `Issuer` that is served at its `url`, over HTTPS if a certificate is given."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        issuer = server.issuer = Issuer(time.time, "RS256", rsa.generate_private_key(65537, 2048))
        issuer.url = f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield issuer
        finally:
            server.shutdown()

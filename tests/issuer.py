"""An OAuth issuer for tests: it signs tokens and publishes a JWKS."""

import json

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

ISSUER = "https://issuer.example"
AUDIENCE = "corfu"


def signing_key(key, algorithm):
    """Return a private key or a secret as a JWK, since PyJWT has deprecated raw keys."""
    return jwt.PyJWK(jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True), algorithm)


class Issuer:
    def __init__(self, now, algorithm="ES256", key=None):
        self.now, self.published, self.key_id = now, [], ""
        self.is_down, self.reads = False, 0
        self.rotate(algorithm, key)

    def rotate(self, algorithm="ES256", key=None):
        """Publish a new key beside the old ones, and sign with it from now on."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        self.algorithm, self.key = algorithm, signing_key(key, algorithm)
        self.key_id += "k"
        public = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
        self.published.append(public | {"kid": self.key_id})

    def jwks(self):
        return json.dumps({"keys": self.published}).encode()

    async def read(self):
        self.reads += 1
        if self.is_down:
            raise ConnectionRefusedError("the issuer is down")
        return self.jwks()

    def claims(self, name, lifetime_s=600, **changes):
        """Return the claims of a valid token, with changes. None removes a claim."""
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": name, "exp": int(self.now() + lifetime_s)}
        return {claim: value for claim, value in (claims | changes).items() if value is not None}

    def token(self, name, lifetime_s=600, **changes):
        payload = json.dumps(self.claims(name, lifetime_s, **changes)).encode()
        return jwt.PyJWS().encode(payload, self.key, self.algorithm, {"kid": self.key_id})

    def invalid_tokens(self, name):
        """Return tokens that every gateway must refuse, by a part of the error message."""
        impostor = Issuer(self.now)
        impostor.key_id = self.key_id
        return {
            "expired": self.token(name, -31),
            "must be signed": jwt.encode(self.claims(name), None, "none"),
            "not signed by a key": impostor.token(name),
            "audience is not": self.token(name, aud="another"),
            "issuer is not": self.token(name, iss=ISSUER[:-1]),
            "admin key needs": self.token("admin"),
            "unknown or revoked": self.token("nobody"),
        }

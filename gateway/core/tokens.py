"""Verification of OAuth access tokens, which are signed JSON Web Tokens (JWT, RFC 7519)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import jwt

from corfu.errors import UnavailableError
from corfu.text.display import clock_difference_text

from .identities import CLOCK_SKEW_S, ExternalIdentity, LoginError, MappingRule
from .jwks import ALGORITHMS, JwksCache

TOKEN_CHARACTERS_MAX = 32 << 10

_NOT_A_JWT = "the token is not a valid JWT"
_TIME_S_MAX = 1 << 63


class TokenVerifier:
    """Checks the tokens of one issuer."""

    def __init__(
        self,
        jwks: JwksCache,
        issuer: str,
        audiences: Sequence[str],
        claim: str,
        *,
        audience_claim: str = "aud",
        rules: Sequence[MappingRule] = (),
    ) -> None:
        """A token must have one of `audiences`. `claim` holds the name, which `rules` map."""
        self.jwks = jwks
        self.issuer = issuer
        self.rules = rules
        self._audiences = audiences
        self._audience_claim = audience_claim
        self._claim = claim

    async def verify(self, token: str, now_s: float) -> ExternalIdentity:
        """Return the identity in a token. The caller must check whether it has expired.

        Raises:
            LoginError: The token is invalid.
            UnavailableError: Its key is unknown, and the JWKS cannot be loaded.
        """
        key_id, algorithm = _read_header(token)
        claims = self._decode(token, key_id, algorithm)
        if claims is None and not self.jwks.has_key(key_id):
            await self.jwks.reload()
            claims = self._decode(token, key_id, algorithm)
        if claims is None:
            raise LoginError("the token is not signed by a key in the issuer's JWKS")
        self._check_audience(claims)
        if "nbf" in claims and (early_s := _time(claims, "nbf") - now_s) > CLOCK_SKEW_S:
            raise LoginError(
                f"the token is not valid yet: its nbf is {clock_difference_text(early_s)} the "
                "gateway's clock, so check the clocks of the gateway and the issuer"
            )
        if not isinstance(name := claims.get(self._claim), str) or not name:
            raise LoginError(f"the token has no name in its claim {self._claim!r}")
        return ExternalIdentity((name,), _time(claims, "exp"))

    def _check_audience(self, claims: Mapping[str, object]) -> None:
        if not (value := claims.get(self._audience_claim)):
            raise LoginError(f"the token lacks the claim {self._audience_claim!r}")
        if not any(
            each in self._audiences for each in (value if isinstance(value, list) else [value])
        ):
            raise LoginError(f"the token's audience is not {' or '.join(self._audiences)}")

    def _decode(self, token: str, key_id: object, algorithm: str) -> Mapping[str, object] | None:
        """Return the claims, or None if no known key has signed them."""
        for key in self.jwks.keys:
            if key_id not in (None, key.id) or algorithm not in key.by_algorithm:
                continue
            try:
                return jwt.decode(
                    token,
                    key.by_algorithm[algorithm],
                    [algorithm],
                    # PyJWT would read the system's clock, and knows only one audience claim.
                    options={
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                        "verify_aud": False,
                        # Some issuers send numbers. Only the claim with the name must be text.
                        "verify_jti": False,
                        "verify_sub": False,
                    },
                    issuer=self.issuer,
                )
            except jwt.InvalidSignatureError:
                continue
            except jwt.MissingRequiredClaimError as error:
                raise LoginError(f"the token lacks the claim {error.claim!r}") from None
            except jwt.InvalidIssuerError:
                raise LoginError(f"the token's issuer is not {self.issuer}") from None
            except (jwt.PyJWTError, RecursionError):
                raise LoginError(_NOT_A_JWT) from None
        return None


async def verify_token(
    verifiers: Sequence[TokenVerifier], token: str, now_s: float
) -> tuple[TokenVerifier, ExternalIdentity]:
    """Return the verifier that accepts a token, and the result of its `verify`."""
    key_id, _ = _read_header(token)
    try:
        issuer = jwt.decode(token, options={"verify_signature": False}).get("iss")
    except (jwt.PyJWTError, RecursionError):
        raise LoginError(_NOT_A_JWT) from None
    # Issuers may share a name, as Kubernetes clusters do by default.
    named = [each for each in verifiers if each.issuer == issuer]
    expected = verifiers[0].issuer if len(verifiers) == 1 else "one of the gateway's issuers"
    failure: Exception = LoginError(f"the token's issuer is not {expected}")
    for verifier in [each for each in named if each.jwks.has_key(key_id)] or named:
        try:
            return verifier, await verifier.verify(token, now_s)
        except (LoginError, UnavailableError) as error:
            if not isinstance(failure, UnavailableError):
                failure = error
    raise failure


def _read_header(token: str) -> tuple[object, str]:
    """Return the key id and the algorithm that a token names."""
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise LoginError(f"the token has more than {TOKEN_CHARACTERS_MAX:,} characters")
    try:
        header = jwt.get_unverified_header(token)
    except (jwt.PyJWTError, RecursionError):
        raise LoginError(_NOT_A_JWT) from None
    if header.get("alg") not in ALGORITHMS:
        raise LoginError(f"the token must be signed with one of {', '.join(ALGORITHMS)}")
    return header.get("kid"), header["alg"]


def _time(claims: Mapping[str, object], name: str) -> float:
    value = claims.get(name)
    # The comparison also excludes NaN and infinity, which Python's JSON parser accepts.
    if isinstance(value, int | float) and abs(value) < _TIME_S_MAX:
        return value
    raise LoginError(f"the token has no Unix time in its claim {name!r}")

"""Verification of tokens, parsing of a JWKS, and mapping of names to keys."""

import json
from base64 import urlsafe_b64encode

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from corfu.errors import UsageError
from corfu.gateway.core.identities import LoginError, MappingRule, certificate_identity, map_name
from corfu.gateway.core.jwks import JwksCache, parse_jwks
from corfu.gateway.core.tokens import TokenVerifier, verify_token
from corfu.gateway.jwks_source import JWKS_BYTES_MAX, JwksSource
from tests.issuer import AUDIENCE, ISSUER, Issuer, signing_key

NOW = 1000


def verifier_of(issuer, claim="sub", name=ISSUER, **options):
    cache = JwksCache(issuer.read, 300, name)
    cache.keys = parse_jwks(issuer.jwks())
    return TokenVerifier(cache, name, ("other", AUDIENCE), claim, **options)


async def verify(issuer, token, claim="sub", **options):
    return (await verify_token([verifier_of(issuer, claim, **options)], token, NOW))[1]


@pytest.fixture
def issuer():
    return Issuer(lambda: NOW)


async def test_token_is_accepted_with_each_type_of_key_with_or_without_a_key_id(issuer):
    rsa_key = rsa.generate_private_key(65537, 2048)
    for algorithm, key in {
        "RS256": rsa_key,
        "PS512": rsa_key,
        "ES256": None,
        "ES384": ec.generate_private_key(ec.SECP384R1()),
        "ES512": ec.generate_private_key(ec.SECP521R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    }.items():
        issuer.rotate(algorithm, key)
        token = issuer.token("x", 5, azp="shop", aud=["a", AUDIENCE], nbf=NOW + 30)
        assert await verify(issuer, token, "azp") == (("shop",), NOW + 5)
        without_id = jwt.encode(issuer.claims("shop"), issuer.key, algorithm)
        assert (await verify(issuer, without_id)).names == ("shop",)


@pytest.mark.parametrize(
    ("claim", "values"),
    [
        ("exp", [None, "2000", [], float("nan"), float("inf"), 10**400]),
        ("nbf", [NOW + 31, "0", float("nan")]),
        ("aud", [None, "", [], AUDIENCE[1:], {AUDIENCE: 1}, [[AUDIENCE]]]),
        ("iss", [None, "", ISSUER[1:], f"{ISSUER}/", [ISSUER]]),
        ("sub", [None, "", 7, ["shop"]]),
    ],
)
async def test_token_with_an_invalid_claim_is_refused(issuer, claim, values):
    for value in values:
        with pytest.raises(LoginError):
            await verify(issuer, issuer.token("shop", **{claim: value}))


async def test_malformed_unsigned_or_modified_token_is_refused(issuer):
    header, payload, signature = issuer.token("shop").split(".")
    secret = b"s" * 33
    issuer.published.append({"kty": "oct", "k": urlsafe_b64encode(secret).decode()})
    headers = b"[]", b"{}", b"[" * 9000, b'{"alg":[]}', b'{"alg":"RS256","kid":"k"}', b'{"kid":1}'
    for token in (
        *("", "..", "é.é.é", f"{header}.{payload}.", issuer.token("shop", pad="x" * 32768)),
        f"{header}.{issuer.token('admin').split('.')[1]}.{signature}",
        jwt.encode(issuer.claims("shop"), signing_key(secret, "HS256"), "HS256"),
        *(f"{urlsafe_b64encode(e).decode().strip('=')}.{payload}.{signature}" for e in headers),
    ):
        with pytest.raises(LoginError) as refusal:
            await verify(issuer, token)
        assert payload not in str(refusal.value)


def test_jwks_skips_unusable_keys_and_refuses_other_documents(issuer):
    issuer.rotate("RS256", rsa.generate_private_key(65537, 1024))
    good, short = issuer.published
    changes = {"use": "enc"}, {"alg": "HS256"}, {"x": 1}, {"x": "AA"}, {"crv": []}, {"d": "AA"}
    keys = [short, {}, {"kty": "RSA"}, *(good | each for each in changes), good]
    assert [each.id for each in parse_jwks(json.dumps({"keys": keys}).encode())] == ["k"]
    for document in (b"", b"<html>", b"{}", b'{"keys": 1}'):
        with pytest.raises(ValueError, match="not a JWKS"):
            parse_jwks(document)


@pytest.mark.parametrize(
    "url",
    [
        "http://id.example/k",
        "ftp://id.example",
        "https://a:b@id.example",
        "https://[",
        "https://id.example:x",
    ],
)
def test_jwks_url_must_be_https_without_credentials(url):
    with pytest.raises(UsageError, match="must be https"):
        JwksSource(url)


def test_jwks_file_has_a_size_limit(tmp_path):
    (file := tmp_path / "a b").write_bytes(bytes(JWKS_BYTES_MAX + 1))
    with pytest.raises(OSError, match="more than"):
        JwksSource(file.as_uri()).read_blocking()


def test_first_matching_rule_maps_a_name_and_only_an_exact_one_allows_an_admin():
    texts = "boss@a.example=admin", "*@a.example=team-*", "uid=*=guest", "ab*ba=*"
    rules = list(map(MappingRule.parse, texts))
    assert map_name([], ["admin"]) == ("admin", "admin", False)
    assert map_name(rules, ["x@a.example", "boss@a.example"]) == ("boss@a.example", "admin", True)
    assert map_name(rules, ["ads@a.example"])[1:] == ("team-ads", False)
    assert map_name(rules, ["uid=7"])[1:] == ("guest", False)
    for name in ("shop", "aba", "@a.example", "x@a.example.org", "x@b@a.example", "x\n@a.example"):
        with pytest.raises(LoginError):
            map_name(rules, [name])
    for text in ("shop", "=shop", "shop=", "a=*", "**=a", "*=**", "a=b c"):
        with pytest.raises(UsageError):
            MappingRule.parse(text)


def test_certificate_is_identified_by_one_common_name_or_by_its_alternative_names():
    certificate = {
        "subject": ((("organizationName", "x"),), (("commonName", "shop"),)),
        "subjectAltName": (("DNS", "a"), ("URI", "spiffe://x/b"), ("DNS", "c")),
        "notAfter": "Jan  1 00:01:00 1970 GMT",
    }
    for field, names in {"cn": ("shop",), "dns": ("a", "c"), "uri": ("spiffe://x/b",)}.items():
        assert certificate_identity(certificate, field) == (names, 60)
    for field, subject in (("email", ()), ("cn", ()), ("cn", certificate["subject"] * 2)):
        with pytest.raises(LoginError):
            certificate_identity(certificate | {"subject": subject}, field)


async def test_token_needs_the_name_and_a_key_of_the_same_issuer():
    issuers, names = [Issuer(lambda: NOW) for _ in range(3)], (ISSUER, ISSUER, "third")
    verifiers = [verifier_of(each, name=name) for each, name in zip(issuers, names, strict=True)]
    for issuer, verifier in zip(issuers, verifiers, strict=True):
        token = issuer.token("shop", iss=verifier.issuer)
        assert (await verify_token(verifiers, token, NOW))[0] is verifier
    with pytest.raises(LoginError, match="not signed"):
        await verify_token(verifiers, issuers[0].token("shop", iss="third"), NOW)


async def test_audience_can_be_in_another_claim(issuer):
    token = issuer.token("shop", aud=None, client_id=AUDIENCE)
    assert (await verify(issuer, token, audience_claim="client_id")).names == ("shop",)
    for value in (None, "another"):
        with pytest.raises(LoginError):
            await verify(issuer, issuer.token("shop", client_id=value), audience_claim="client_id")


async def test_claims_other_than_the_name_may_be_numbers(issuer):
    token = issuer.token("x", jti=7, sub=8, azp="shop")
    assert (await verify(issuer, token, "azp")).names == ("shop",)


async def test_token_from_the_future_is_refused_with_the_difference(issuer):
    with pytest.raises(LoginError, match="nbf is 5 min ahead of the gateway's clock"):
        await verify(issuer, issuer.token("x", 600, nbf=NOW + 300))

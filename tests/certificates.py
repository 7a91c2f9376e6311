"""Self-signed certificates with a chosen expiry."""

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def issue(file, expires_s, key=None):
    """Replace a file by one with a new certificate and its key. Return the certificate as PEM."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=test")
    period = datetime.fromtimestamp(0, UTC), datetime.fromtimestamp(expires_s, UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    certificate = builder.sign(key, SHA256()).public_bytes(Encoding.PEM)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (new := file.with_suffix(".new")).write_bytes(certificate + private)
    new.replace(file)
    return certificate.decode()

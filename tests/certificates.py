"""Self-signed certificates with a chosen expiry, and a CA for client certificates."""

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def issue(file, expires_s, key=None, hosts=()):
    """Replace a file by one with a new certificate and its key. Return the certificate as PEM."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=test")
    period = datetime.fromtimestamp(0, UTC), datetime.fromtimestamp(expires_s, UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(hosts), critical=False)
    certificate = builder.sign(key, SHA256()).public_bytes(Encoding.PEM)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (new := file.with_suffix(".new")).write_bytes(certificate + private)
    new.replace(file)
    return certificate.decode()


class CertificateAuthority:
    """A CA whose own certificate is in `file`."""

    def __init__(self, file, parent=None):
        self.file, self._key = file, ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN={file.stem}")
        file.write_bytes((parent or self)._sign(self._name, self._key, 2**32, is_ca=True))
        self._chain = file.read_bytes() if parent else b""

    def issue(self, name, expires_s=2**32):
        """Return the path of a new file with a certificate for a common name, and its key."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._sign(x509.Name.from_rfc4514_string(f"CN={name}"), key, expires_s)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        file = self.file.with_name(f"{name}-{x509.random_serial_number():x}.pem")
        file.write_bytes(private + certificate + self._chain)
        return str(file)

    def _sign(self, subject, key, expires_s, *, is_ca=False):
        period = datetime.fromtimestamp(0, UTC), datetime.fromtimestamp(expires_s, UTC)
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(self._name, subject, key.public_key(), serial, *period)
        builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        return builder.sign(self._key, SHA256()).public_bytes(Encoding.PEM)

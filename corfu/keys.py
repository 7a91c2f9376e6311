"""Access keys and cluster keys: their roles, names, derivation and text form.

`corfu.runtime.key_files` reads and writes key files, and `corfu.link.cipher` uses the keys.
"""

from __future__ import annotations

import base64
import enum
import hashlib
import hmac
import zlib
from collections.abc import Callable
from typing import NewType

from msgspec import Struct

from corfu.errors import AccessError, UsageError
from corfu.types import ClusterId

SECRET_BYTES = 32
KEY_NAME_BYTES = 9
CLUSTER_KEYS_MAX = 8
"""The maximum number of cluster keys in one key file."""

TEXT_PREFIX = "corfu-key-"

SCRAM_ITERATIONS = 4096
"""The minimum that clients accept. A key's text is random, so more would add no protection."""

ClusterKeyId = NewType("ClusterKeyId", bytes)
"""4 bytes that identify a cluster key and reveal nothing about its secret."""

KeyName = NewType("KeyName", bytes)
"""The public 9-byte id of an access key: cluster key id, role, and key number (big-endian)."""

OWN_NUMBER = 0
"""The number of the servers' key, and of the admin key that a cluster key acts as."""

FIRST_ADMIN_NUMBER = 1
"""The number of the admin key that is created with a cluster key. Higher numbers are random."""


class Role(enum.IntEnum):
    """The permissions of an access key. Each role includes the lower ones.

    A tenant's key is only a password for gateways: it cannot send any message to a server.
    """

    TENANT = 0
    READER = 1
    WRITER = 2
    ADMIN = 3
    SERVER = 4

    def __str__(self) -> str:
        return self.name.lower()


def derive(secret: bytes, label: bytes, fields: bytes, length: int = SECRET_BYTES) -> bytes:
    """Derive a key by HKDF-SHA256 (RFC 5869), with no salt and info = label, zero byte, fields.

    Each purpose has its own label, and fields of fixed length.
    """
    # Imported here, so that programs without keys do not pay for it.
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), length, None, label + b"\0" + fields).derive(secret)


def key_name(cluster_key: ClusterKeyId, role: Role, number: int) -> KeyName:
    """Build a key name from its parts."""
    return KeyName(cluster_key + bytes([role]) + number.to_bytes(4))


def cluster_key_of(name: KeyName) -> ClusterKeyId:
    """Return the id of the cluster key that an access key is derived from."""
    return ClusterKeyId(name[:4])


def role_of(name: KeyName) -> Role:
    """Return a key's role. Raises ValueError if the role byte is invalid."""
    return Role(name[4])


def number_of(name: KeyName) -> int:
    """Return a key's number."""
    return int.from_bytes(name[5:])


def show_key_name(name: KeyName) -> str:
    """Format a key name for display, as in `writer-1a2b3c4d-9f00e1c7`."""
    return f"{role_of(name)}-{name[:4].hex()}-{name[5:].hex()}"


class ScramHash(enum.IntEnum):
    """The hash with which a Kafka client proves knowledge of a key's text (SCRAM, RFC 5802)."""

    SHA256 = 1
    SHA512 = 2

    def of(self, data: bytes) -> bytes:
        """Return the hash."""
        return hashlib.new(self.name.lower(), data).digest()

    def sign(self, key: bytes, data: bytes) -> bytes:
        """Return the HMAC."""
        return hmac.digest(key, data, self.name.lower())

    def verifiers(self, password: bytes, salt: bytes) -> tuple[bytes, bytes]:
        """Return StoredKey and ServerKey (section 3), which verify a password but hide it."""
        salted = hashlib.pbkdf2_hmac(self.name.lower(), password, salt, SCRAM_ITERATIONS)
        return self.of(self.sign(salted, b"Client Key")), self.sign(salted, b"Server Key")


def signing_key(secret: str, date: str, region: str) -> bytes:
    """Return the key that signs Kinesis requests of one day and region (Signature Version 4)."""
    key = f"AWS4{secret}".encode()
    for part in (date, region, "kinesis", "aws4_request"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


class _Secret(Struct, frozen=True):
    """Base class of keys. It prints only the key's name, even in tracebacks and pretty printers."""

    cluster: ClusterId
    secret: bytes

    def __repr__(self) -> str:
        return f"<{self}>"

    def __rich_repr__(self) -> list[tuple[str, str]]:
        return [("name", str(self))]


class AccessKey(_Secret, frozen=True):
    """The key that a program or person authenticates with."""

    name: KeyName

    @property
    def role(self) -> Role:
        """The key's role."""
        return role_of(self.name)

    def text(self) -> str:
        """Return the key's line in a key file. The text contains the secret."""
        return _text(str(self.role), self.cluster + self.secret + self.name)

    def __str__(self) -> str:
        return f"key {show_key_name(self.name)}"


class ClusterKey(_Secret, frozen=True):
    """The root key that every server holds. All access keys are derived from it."""

    id: ClusterKeyId

    @classmethod
    def of(cls, cluster: ClusterId, secret: bytes) -> ClusterKey:
        """Return the cluster key that has this secret."""
        return cls(cluster, secret, ClusterKeyId(derive(secret, b"corfu key id", cluster, 4)))

    @classmethod
    def new(cls, cluster: ClusterId, entropy: Callable[[int], bytes]) -> ClusterKey:
        """Generate a random cluster key."""
        return cls.of(cluster, entropy(SECRET_BYTES))

    def key(self, role: Role, number: int = OWN_NUMBER) -> AccessKey:
        """Derive the key with this role and number."""
        name = key_name(self.id, role, number)
        # Rule `password-only`: servers derive the secrets of datagrams under the other label.
        label = b"corfu tenant" if role is Role.TENANT else b"corfu key"
        secret = derive(self.secret, label, self.cluster + name[4:])
        return AccessKey(self.cluster, secret, name)

    def first_admin(self) -> AccessKey:
        """Derive the initial admin key, which servers accept without registration."""
        return self.key(Role.ADMIN, FIRST_ADMIN_NUMBER)

    def text(self) -> str:
        """Return the key's line in a key file. The text contains the secret."""
        return _text("cluster", self.cluster + self.secret)

    def __str__(self) -> str:
        return f"cluster key {self.id.hex()}"


def _text(kind: str, body: bytes) -> str:
    line = f"{TEXT_PREFIX}{kind}-{base64.b32encode(body).decode().rstrip('=').lower()}"
    return f"{line}-{zlib.crc32(line.encode()):08x}"


def _parse_line(line: str) -> AccessKey | ClusterKey | None:
    """Parse one line of a key file. Return None unless it is exactly the text of a key."""
    try:
        kind, digits, _ = line.removeprefix(TEXT_PREFIX).split("-")
        body = base64.b32decode(digits.upper() + "=" * (-len(digits) % 8))
        if len(body) != 8 + SECRET_BYTES + (0 if kind == "cluster" else KEY_NAME_BYTES):
            return None
        cluster, secret, name = ClusterId(body[:8]), body[8:40], KeyName(body[40:])
        key = AccessKey(cluster, secret, name) if name else ClusterKey.of(cluster, secret)
        return key if key.text() == line else None
    except ValueError:
        return None


def parse_keys(text: str, source: str) -> AccessKey | tuple[ClusterKey, ...]:
    """Parse a key file, which holds one access key, or cluster keys from oldest to newest.

    Empty lines and lines that begin with `#` are skipped.

    Raises:
        UsageError: The file holds anything else. The message names `source`, and never quotes the
            text.
    """
    keys: list[AccessKey | ClusterKey] = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        if not line.startswith(TEXT_PREFIX):
            raise UsageError(f"{source}: line {number} is not a key (`corfu key` makes keys)")
        if (key := _parse_line(line)) is None:
            raise UsageError(f"{source}: the key in line {number} is damaged: copy it again")
        if key not in keys:
            keys.append(key)
    if len(keys) == 1 and isinstance(keys[0], AccessKey):
        return keys[0]
    cluster_keys = tuple(key for key in keys if isinstance(key, ClusterKey))
    if len(cluster_keys) < len(keys):
        raise UsageError(f"{source} holds several keys: give each its own file")
    if len({key.cluster for key in keys}) > 1:
        raise UsageError(f"{source} holds keys of different clusters: use one file per cluster")
    if len(keys) > CLUSTER_KEYS_MAX:
        raise UsageError(
            f"{source} holds more than {CLUSTER_KEYS_MAX} cluster keys: remove the revoked ones"
        )
    return cluster_keys


def native_key(key: AccessKey, source: str) -> AccessKey:
    """Return a key with which to connect to servers. Raises AccessError for a tenant's key."""
    if key.role is Role.TENANT:
        raise AccessError(
            f"{source} is a tenant's key, which works only as the password at a gateway: native "
            "clients and commands need a reader's, writer's or admin's key"
        )
    return key


def parse_key(text: str, source: str = "the text") -> AccessKey:
    """Parse a client's key. Given cluster keys, derive an admin key from the newest.

    Raises:
        UsageError: The text is invalid (see `parse_keys`), or holds no key.
    """
    found = parse_keys(text, source)
    if isinstance(found, AccessKey):
        return found
    if not found:
        raise UsageError(f"{source} holds no key (`corfu key create` makes one)")
    return found[-1].key(Role.ADMIN)

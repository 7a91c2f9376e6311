"""Keys: their roles and names, how each is derived from the cluster key, and their text.

`corfu.runtime.key_files` reads and writes them; `corfu.link.cipher` uses them.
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

from corfu.errors import UsageError
from corfu.types import ClusterId

SECRET_BYTES = 32
KEY_NAME_BYTES = 9
CLUSTER_KEYS_MAX = 8
"""Lines of one file."""

TEXT_PREFIX = "corfu-key-"

SCRAM_ITERATIONS = 4096
"""The least that clients take. A key's text is random: more would protect nothing."""

ClusterKeyId = NewType("ClusterKeyId", bytes)
"""4 bytes that name a cluster key and tell nothing about it."""

KeyName = NewType("KeyName", bytes)
"""9 bytes in the clear: the cluster key's id, the role, and the key's number (big-endian)."""

OWN_NUMBER = 0
"""Of the servers' key, and of the admin's key that a cluster key stands for."""

FIRST_ADMIN_NUMBER = 1
"""Of the admin's key that is made together with a cluster key. Higher numbers are random."""


class Role(enum.IntEnum):
    """What a key allows. Each role includes the lower ones."""

    READER = 1
    WRITER = 2
    ADMIN = 3
    SERVER = 4

    def __str__(self) -> str:
        return self.name.lower()


def derive(secret: bytes, label: bytes, fields: bytes, length: int = SECRET_BYTES) -> bytes:
    """Return HKDF-SHA256 (RFC 5869) of a secret: no salt, info = label, a zero byte, fields.

    Each use has a label of its own, and fields of fixed length.
    """
    # Only those who use keys pay for this import.
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), length, None, label + b"\0" + fields).derive(secret)


def key_name(cluster_key: ClusterKeyId, role: Role, number: int) -> KeyName:
    """Put a key name together."""
    return KeyName(cluster_key + bytes([role]) + number.to_bytes(4))


def cluster_key_of(name: KeyName) -> ClusterKeyId:
    """Return which cluster key a key is derived from."""
    return ClusterKeyId(name[:4])


def role_of(name: KeyName) -> Role:
    """Return a key's role; raise ValueError if these bytes name none."""
    return Role(name[4])


def number_of(name: KeyName) -> int:
    """Return a key's number."""
    return int.from_bytes(name[5:])


def show_key_name(name: KeyName) -> str:
    """Return a key name as people see it: `writer-1a2b3c4d-9f00e1c7`."""
    return f"{role_of(name)}-{name[:4].hex()}-{name[5:].hex()}"


class ScramHash(enum.IntEnum):
    """With which hash a client of the Kafka gateway proves that it has a key's text (RFC 5802)."""

    SHA256 = 1
    SHA512 = 2

    def of(self, data: bytes) -> bytes:
        """Return the hash."""
        return hashlib.new(self.name.lower(), data).digest()

    def sign(self, key: bytes, data: bytes) -> bytes:
        """Return the HMAC."""
        return hmac.digest(key, data, self.name.lower())

    def verifiers(self, password: bytes, salt: bytes) -> tuple[bytes, bytes]:
        """Return StoredKey and ServerKey (section 3): they check a password, and do not tell it."""
        salted = hashlib.pbkdf2_hmac(self.name.lower(), password, salt, SCRAM_ITERATIONS)
        return self.of(self.sign(salted, b"Client Key")), self.sign(salted, b"Server Key")


class _Secret(Struct, frozen=True):
    """Prints as its name, also in tracebacks and pretty printers."""

    cluster: ClusterId
    secret: bytes

    def __repr__(self) -> str:
        return f"<{self}>"

    def __rich_repr__(self) -> list[tuple[str, str]]:
        return [("name", str(self))]


class AccessKey(_Secret, frozen=True):
    """What a program or a person holds."""

    name: KeyName

    @property
    def role(self) -> Role:
        """What it allows."""
        return role_of(self.name)

    def text(self) -> str:
        """Return its line in a key file. This is the secret."""
        return _text(str(self.role), self.cluster + self.secret + self.name)

    def __str__(self) -> str:
        return f"key {show_key_name(self.name)}"


class ClusterKey(_Secret, frozen=True):
    """What every server holds. All other keys are derived from it."""

    id: ClusterKeyId

    @classmethod
    def of(cls, cluster: ClusterId, secret: bytes) -> ClusterKey:
        """Return the cluster key that has this secret."""
        return cls(cluster, secret, ClusterKeyId(derive(secret, b"corfu key id", cluster, 4)))

    @classmethod
    def new(cls, cluster: ClusterId, entropy: Callable[[int], bytes]) -> ClusterKey:
        """Draw one."""
        return cls.of(cluster, entropy(SECRET_BYTES))

    def key(self, role: Role, number: int = OWN_NUMBER) -> AccessKey:
        """Derive the key with this role and number."""
        name = key_name(self.id, role, number)
        secret = derive(self.secret, b"corfu key", self.cluster + name[4:])
        return AccessKey(self.cluster, secret, name)

    def first_admin(self) -> AccessKey:
        """Derive the admin's key that servers know without being told."""
        return self.key(Role.ADMIN, FIRST_ADMIN_NUMBER)

    def text(self) -> str:
        """Return its line in a key file. This is the secret."""
        return _text("cluster", self.cluster + self.secret)

    def __str__(self) -> str:
        return f"cluster key {self.id.hex()}"


def _text(kind: str, body: bytes) -> str:
    line = f"{TEXT_PREFIX}{kind}-{base64.b32encode(body).decode().rstrip('=').lower()}"
    return f"{line}-{zlib.crc32(line.encode()):08x}"


def _parse_line(line: str) -> AccessKey | ClusterKey | None:
    """Return the key whose text is exactly this line; None if there is none."""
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
    """Return what a key file holds: one key, or any number of cluster keys, oldest first.

    Empty lines and those that begin with `#` are skipped.

    Raises:
        UsageError: It holds something else. The error names `source` and quotes none of the text.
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
        raise UsageError(f"{source} holds keys of different clusters: keep those of one")
    if len(keys) > CLUSTER_KEYS_MAX:
        raise UsageError(
            f"{source} holds more than {CLUSTER_KEYS_MAX} cluster keys: remove the revoked ones"
        )
    return cluster_keys


def parse_key(text: str, source: str = "the text") -> AccessKey:
    """Return a program's key. Of cluster keys the newest stands for an admin's.

    Raises:
        UsageError: See `parse_keys`; or there is no key.
    """
    found = parse_keys(text, source)
    if isinstance(found, AccessKey):
        return found
    if not found:
        raise UsageError(f"{source} holds no key (`corfu key create` makes one)")
    return found[-1].key(Role.ADMIN)

"""Finding, reading and writing the key files of clients and servers."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Callable
from pathlib import Path

from corfu.errors import UsageError
from corfu.keys import TEXT_PREFIX, AccessKey, ClusterKey, native_key, parse_key, parse_keys
from corfu.runtime.portability import sync_file, sync_folder
from corfu.runtime.private_files import open_private

KEY_VARIABLE = "CORFU_KEY"
CREDENTIALS_VARIABLE = "CREDENTIALS_DIRECTORY"
CREDENTIAL = "corfu.key"
"""Name of the systemd credential."""

_FILE_BYTES_MAX = 65_536

KeyFile = str | os.PathLike[str]
Warn = Callable[[str], None]

_warn: Warn = logging.getLogger("corfu").warning


def find_key(given: KeyFile | AccessKey | None = None, warn: Warn = _warn) -> AccessKey | None:
    """Return a client's key from `given`, else CORFU_KEY, else the systemd credential.

    Returns None if none of the three is set. A cluster key file yields an admin key.

    Raises:
        UsageError: The file cannot be read or holds no valid key.
        AccessError: The key is a tenant's.
    """
    if isinstance(given, AccessKey):
        return native_key(given, f"the {given}")
    found = _find(given, warn)
    return None if found is None else native_key(parse_key(*found), found[1])


def find_credential_key(name: str) -> AccessKey | None:
    """Return the key in another systemd credential; None if that is missing or empty."""
    found = _find_credential(name)
    return None if found is None else parse_key(*found)


def find_cluster_keys(given: KeyFile | None = None, warn: Warn = _warn) -> tuple[ClusterKey, ...]:
    """Return a server's cluster keys, oldest first, searching the same places as `find_key`.

    Raises:
        UsageError: The file cannot be read or holds no valid cluster key.
    """
    found = _find(given, warn)
    if found is None:
        return ()
    keys = parse_keys(*found)
    if isinstance(keys, AccessKey) or not keys:
        held = f"a key of the role {keys.role}" if isinstance(keys, AccessKey) else "no key"
        raise UsageError(f"{found[1]} holds {held}: give cluster.key instead, with --key")
    return keys


def write_key_file(path: KeyFile, *keys: AccessKey | ClusterKey, append: bool = False) -> None:
    """Durably write keys to a new file that only its owner can read, or `append` them.

    Raises:
        OSError: Writing failed, or the new file already exists. Nothing was changed.
    """
    flags = os.O_APPEND if append else os.O_CREAT | os.O_EXCL
    with open(open_private(path, os.O_RDWR | flags), "r+b", buffering=0) as file:
        before = file.readall()
        rest = b"\n" if before and not before.endswith(b"\n") else b""
        rest += "".join(f"{key.text()}\n" for key in keys).encode()
        try:
            while rest:
                rest = rest[file.write(rest) :]
            sync_file(file.fileno())
        except OSError:
            if append:
                file.truncate(len(before))
            else:
                os.unlink(path)
            raise
    sync_folder(Path(path).parent)


def _find(given: KeyFile | None, warn: Warn) -> tuple[str, str] | None:
    """Return the text and path of the key file to use, or None."""
    named = (os.environ.get(KEY_VARIABLE) or None) if given is None else os.fspath(given)
    if named is not None:
        text, mode = _read(named)
        if stat.S_ISREG(mode) and mode & 0o077:
            warn(f"other users have access to the key file {named}: run chmod 600 on it")
        return text, named
    return _find_credential(CREDENTIAL)


def _find_credential(name: str) -> tuple[str, str] | None:
    folder = os.environ.get(CREDENTIALS_VARIABLE)
    if not folder or not os.path.exists(path := os.path.join(folder, name)):
        return None
    # systemd protects the folder. An empty credential means no key, so that one unit file works
    # with and without keys.
    text, _ = _read(path)
    return None if parse_keys(text, path) == () else (text, path)


def _read(path: str) -> tuple[str, int]:
    """Return a file's text and mode."""
    try:
        with open(path, "rb") as file:
            text = file.read(_FILE_BYTES_MAX).decode("utf-8-sig", "replace")
            return text, os.fstat(file.fileno()).st_mode
    except OSError as error:
        reason = error.strerror
    # Raise outside the handler, so that no traceback shows a secret passed as a path.
    if TEXT_PREFIX in os.path.basename(path):
        raise UsageError("a key's text was given in place of a file: save it, and name the file")
    raise UsageError(f"cannot read the key file {path}: {reason}")

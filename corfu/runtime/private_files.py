"""Creation of files that hold records, keys or tokens. Only their owner may read them.

`tests/test_private_files.py` lists the few functions that create files in another way.
"""

from __future__ import annotations

import errno
import os
import stat

FilePath = str | os.PathLike[str]

_PRIVATE_MODE = 0o600
_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_MODE_IS_FIXED = (errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EROFS)


def open_private(path: FilePath, flags: int, *, dir_fd: int | None = None) -> int:
    """Open a file as `os.open` does, and return its descriptor. It also serves as an `opener`.

    A new file is private from its creation, whatever the umask. An existing one that is opened for
    writing becomes private, if `make_private` can achieve that.
    """
    descriptor = os.open(path, flags | os.O_CLOEXEC, _PRIVATE_MODE, dir_fd=dir_fd)
    try:
        if flags & (os.O_WRONLY | os.O_RDWR):
            make_private(descriptor)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def write_private(path: FilePath, text: str) -> None:
    """Create or overwrite a private file. The write is neither atomic nor durable."""
    with open(path, "w", opener=open_private) as file:
        file.write(text)


def make_private(file: FilePath | int) -> bool:
    """Remove other users' access to a regular file, given by its path or its descriptor.

    Returns:
        False if they keep it: the file is another user's, or its file system has fixed modes.
    """
    mode = os.stat(file).st_mode
    if not (stat.S_ISREG(mode) and mode & _OTHERS):
        return True
    try:
        os.chmod(file, stat.S_IMODE(mode) & ~_OTHERS)
    except OSError as error:
        if error.errno not in _MODE_IS_FIXED:
            raise
    return not os.stat(file).st_mode & _OTHERS

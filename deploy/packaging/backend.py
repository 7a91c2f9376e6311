"""Build backend that wraps setuptools and makes editable installs visible to type checkers.

For `pip install -e`, setuptools uses an import hook to map the checkout's folders to the package
`corfu`. Type checkers do not run hooks; they search the folders listed in `.pth` files. No folder
of the checkout contains only `corfu`, so this backend creates one. It holds a symbolic link, so
that new source files are visible immediately.
"""

from __future__ import annotations

import base64
import hashlib
import os
import shutil
import zipfile
from pathlib import Path

from setuptools import build_meta
from setuptools.build_meta import (
    build_sdist,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    get_requires_for_build_wheel,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

_FOLDER = Path("build/editable")


def build_wheel(
    wheel_directory: str,
    config_settings: dict[str, str | list[str] | None] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Build a wheel without the files of earlier builds.

    setuptools packs everything in its staging folders, including modules that have since been
    deleted, and an outdated compiled module if the current one cannot be built.
    """
    for staging in (*Path("build").glob("lib*"), *Path("build").glob("bdist.*")):
        shutil.rmtree(staging)
    name: str = build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)
    return name


def build_editable(
    wheel_directory: str,
    config_settings: dict[str, str | list[str] | None] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Build an editable wheel (PEP 660). Runs in the folder that holds pyproject.toml."""
    name: str = build_meta.build_editable(wheel_directory, config_settings, metadata_directory)
    link = _FOLDER / "corfu"
    if not link.is_symlink():
        _FOLDER.mkdir(parents=True, exist_ok=True)
        link.symlink_to("../../corfu")
    # Make Python itself skip the folder, so that it still imports the sources through the hook.
    folder = str(_FOLDER.absolute())
    lines = f"{folder}\nimport sys; sys.path_importer_cache[{folder!r}] = None\n"
    _add(Path(wheel_directory, name), "__editable__.corfu_log.types.pth", os.fsencode(lines))
    return name


def _add(wheel: Path, name: str, data: bytes) -> None:
    """Add a file to a wheel and to the wheel's RECORD."""
    with zipfile.ZipFile(wheel) as archive:
        files = {each: archive.read(each) for each in archive.namelist()}
    (record,) = (each for each in files if each.endswith(".dist-info/RECORD"))
    digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
    files[record] = f"{name},sha256={digest},{len(data)}\n".encode() + files[record]
    with zipfile.ZipFile(wheel, "w", zipfile.ZIP_DEFLATED) as archive:
        for each, content in {name: data, **files}.items():
            archive.writestr(each, content)


__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
]

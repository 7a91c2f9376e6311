"""The text of generated YAML files. No I/O."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

import yaml

from corfu.errors import UsageError

Document = dict[str, Any]
"""An object of the Kubernetes API, or a part of a Compose file."""

_OWN_PROGRAM = re.compile(r"corfu(-sequencer|-storage)?")


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: object) -> bool:
        return True

    def represent_text(self, text: str) -> yaml.ScalarNode:
        # PyYAML would not quote y or 1e3, which Kubernetes reads as a boolean and a number.
        is_ambiguous = len(text) == 1 or re.match(r"[-+._]*\d", text)
        style = "|" if "\n" in text else '"' if is_ambiguous else None
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def yaml_text(header: str, documents: Iterable[Document]) -> str:
    """Return a file that begins with the comment `header`."""
    return header + yaml.dump_all(documents, Dumper=_Dumper, sort_keys=False, width=1000)


def load_documents(text: str, name: str) -> list[Document]:
    """Return the objects of a YAML file. Raises UsageError if it has anything else."""
    try:
        # From a stream, an error does not quote the line, which may have a secret.
        documents = list(filter(None, yaml.safe_load_all(io.StringIO(text))))
    except yaml.YAMLError as error:
        raise UsageError(f"{name} is not valid YAML: {error}") from error
    if not documents or not all(isinstance(each, dict) for each in documents):
        raise UsageError(f"{name} is missing or damaged: restore it from a copy")
    return documents


def with_image(text: str, image: str, name: str) -> str:
    """Return a file of any release with another image. Those of added containers are kept.

    Nothing else changes, because the previous release must be able to return, and because the
    cluster file may have changes that are not applied yet.
    """
    if not (old := set(_own_images(load_documents(text, name)))):
        raise UsageError(f"{name} has no container that runs corfu: change the image yourself")
    events: list[Any] = list(yaml.parse(text))
    for key, value in reversed(list(pairwise(events))):
        if getattr(key, "value", None) == "image" and getattr(value, "value", None) in old:
            anchor = f"&{value.anchor} " if value.anchor else ""
            before, after = text[: value.start_mark.index], text[value.end_mark.index :]
            text = f'{before}{anchor}"{image}"{after}'
    if set(_own_images(load_documents(text, name))) != {image}:
        raise UsageError(f"{name} names the image indirectly: change it yourself")
    return text


def _own_images(value: object) -> Iterator[str]:
    """Yield the image of each container whose command is a program of this package."""
    if isinstance(value, dict):
        if "image" in value and _OWN_PROGRAM.fullmatch(str((value.get("command") or [""])[0])):
            yield value["image"]
        value = list(value.values())
    for each in value if isinstance(value, list) else ():
        yield from _own_images(each)

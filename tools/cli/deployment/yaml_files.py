"""The text of generated YAML files. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import yaml

from corfu.errors import UsageError

Document = dict[str, Any]
"""An object of the Kubernetes API, or a part of a Compose file."""

_IMAGE = re.compile(r"""^([ -]+image: )["']?([^\s"']+)["']?$""", re.MULTILINE)


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: object) -> bool:
        return True

    def represent_text(self, text: str) -> yaml.ScalarNode:
        # PyYAML would not quote y or 1e3, which Kubernetes reads as a boolean and a number.
        is_ambiguous = len(text) == 1 or text[:1].isdigit()
        style = "|" if "\n" in text else '"' if is_ambiguous else None
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def yaml_text(header: str, documents: Iterable[Document]) -> str:
    """Return a file that begins with the comment `header`."""
    return header + yaml.dump_all(documents, Dumper=_Dumper, sort_keys=False, width=1000)


def with_image(text: str, image: str) -> str:
    """Return a file of any release with another image. Those of added containers are kept."""
    if not (names := [name for _, name in _IMAGE.findall(text)]):
        raise UsageError("the deployment file has no line 'image: NAME': change the image yourself")
    old = max(names, key=names.count)
    return _IMAGE.sub(lambda found: f'{found[1]}"{image}"' if found[2] == old else found[0], text)

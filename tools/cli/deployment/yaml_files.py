"""The text of generated YAML files. No I/O."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable
from typing import Any

import yaml

from corfu.errors import UsageError

Document = dict[str, Any]
"""An object of the Kubernetes API, or a part of a Compose file."""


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

"""Reading and editing generated files as text, which keeps an operator's edits. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable

from corfu.errors import UsageError

_CLUSTER = re.compile(
    r"""(CORFU_CLUSTER(?:=|: |, value: )["']?"""
    r"""|--(?:sequencers|cluster)(?:[= ]|", "|"\n +- ")(?=\S+:\d))([^\s"'}]+)"""
)
"""A cluster string and the text before it. The files of release 0.6 have --sequencers."""


def find(pattern: str, text: str, subject: str) -> str:
    """Return the first group of a pattern. Raises UsageError if an edit has removed the line."""
    if (found := re.search(pattern, text, re.MULTILINE)) is None:
        raise UsageError(f"cannot find {subject}: restore the form that corfu deploy init wrote")
    return found[1]


def cluster_in(text: str) -> str:
    """Return the first cluster string in a file, or an empty text if it has none."""
    found = _CLUSTER.search(text)
    return found[2] if found else ""


def with_cluster(text: str, cluster: str) -> str:
    """Replace a file's cluster string, but not that of an added client of another cluster."""
    own = {*cluster_in(text).split(","), *cluster.split(",")}
    return _CLUSTER.sub(
        lambda found: found[0] if own.isdisjoint(found[2].split(",")) else found[1] + cluster, text
    )


def options_text(words: Iterable[str]) -> str:
    """Return a server's options, without its cluster string."""
    # Only a unit's --cluster is a generated option. On another server, it is an edit.
    return re.sub(r" --sequencers \S+| --cluster \S+(?= --journal-mb)", "", " ".join(words))


def option_value(options: str, name: str) -> str:
    """Return the value of an option such as `--listen`, or an empty text."""
    found = re.search(rf"(?:^| ){name}[ =](\S+)", options)
    return found[1] if found else ""


def command_words(text: str, name: str) -> list[str]:
    """Return the command of a Compose service, or of a workload in Kubernetes."""
    command = find(r"^ +command: \[([\s\S]*?)\]$", text, f"the command of {name}")
    return [quoted or bare for quoted, bare in re.findall(r'"([^"]*)"|([^\s,"]+)', command)]


def compose_services(text: str) -> tuple[str, dict[str, str], str]:
    """Split a Compose file into the text before its services, each service, and the rest."""
    text = text.removesuffix("\n") + "\n"
    body = find(r"^services:\n((?:(?:[ #].*)?\n)*)", text, "the services of compose.yaml")
    before, _, after = text.partition(f"services:\n{body}")
    starts = list(re.finditer(r"^\n*(?:  #.*\n)*  ([\w.-]+):", body, re.MULTILINE))
    bounds = [0, *(each.start() for each in starts[1:]), len(body)]
    services = {each[1]: body[bounds[n] : bounds[n + 1]] for n, each in enumerate(starts)}
    return f"{before}services:\n", services, after


def merged_compose(
    current: str, generated: str, replaced: Collection[str], removed: Collection[str]
) -> str:
    """Return a Compose file with its missing and `replaced` services taken from `generated`."""
    before, services, after = compose_services(with_cluster(current, cluster_in(generated)))
    for name, text in compose_services(generated)[1].items():
        if name == "owner" or name in replaced or name not in services:
            services[name] = text
    pattern = r"^secrets: (\{.*\})$"
    old, new = (find(pattern, each, "the secrets of compose.yaml") for each in (before, generated))
    added = {name: file for name, file in json.loads(new).items() if f'"{name}"' not in old}
    if added:
        before = before.replace(old, f"{old[:-1]}, {json.dumps(added)[1:]}")
    kept = (text for name, text in services.items() if name.removeprefix("format-") not in removed)
    return before + "".join(kept) + after

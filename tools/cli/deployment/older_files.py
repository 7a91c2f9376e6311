"""The import of a deployment whose files release 0.6, or an earlier one, has generated. No I/O.

Those releases kept an operator's edits in the generated files, which are now written again from the
cluster file and the inventory. The first `corfu deploy apply` therefore compares them, and refuses
to continue while they have edits. No other code takes state from generated files.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

import yaml

from corfu.errors import UsageError

from .apply_assignment import option_value, options_text
from .apply_inventory import Inventory, Server
from .rolling_restart import ROLES, SERVERS
from .yaml_files import Document, load_documents

OVERWRITTEN = "corfu deploy apply overwrites this file"
"""A part of each generated file's header, which older files lack."""

_LISTED_MAX = 30

_OWN_PROGRAM = re.compile(r"corfu(-sequencer|-storage)?")

_NOT_EDITS = (
    # Upgrades and changes of the cluster set these.
    r". \S+\.(image|CORFU_CLUSTER(\.\w+)?|spec\.replicas) = .*",
    # Keys and TLS may have been turned on since, or are chosen in the same run.
    r". \S+ = --(open|plaintext|plaintext-tokens)",
    r". \S+\.(httpGet\.scheme|optional) = .*",
    r". \S+\.tls\.(name = tls|mountPath = /run/tls|readOnly = True|secret\.defaultMode = 288)",
    r". \w+/([\w-]+)\.\S+\.tls\.secret\.secretName = \1-tls",
    r"\+ \S+ = (--tls-.*|\w+\.pem)",
    # Only a first start restores a backup.
    r". \S+\.format(-\w+-\d+)?\.(envFrom|env_file).*",
    # The releases differ in these.
    r". \S+\.(terminationGracePeriodSeconds = 30|env_file\S* = (\./s3\.env|raw))",
    r"\+ \S+(\.lifecycle\.|Strategy\.)(?s:.*)",
    r"\+ \S+(Probe\.failureThreshold = 3|\.terminationGracePeriodSeconds = 900)",
)
"""The patterns of the differences that no operator has made."""

_MAY_BE_SECRET = re.compile(r"\.(env|environment|data|stringData)\.(?!CORFU_OPTIONS)")


def variables_of(text: str) -> Document:
    """Return the variables of an environment file, each as a list of words."""
    found = re.findall(r"^\s*(\w+)=(.*)", text, re.MULTILINE)
    return {name: value.strip("'\"").split() for name, value in found}


def machine_server(name: str, host: str, folder: str, words: Iterable[str]) -> Server:
    """Return the server that a machine starts with these options."""
    options = options_text(words)
    address = option_value(options, "--advertise") or option_value(options, "--listen")
    address = address if name.partition("-")[0] in SERVERS else ""
    return Server(name, host, address, folder, option_value(options, "--zone") or None, options)


def compose_servers(host: str, file: Document) -> Iterator[Server]:
    """Yield the servers in a machine's Compose file."""
    for name, service in file["services"].items():
        if name.partition("-")[0] in ROLES:
            words, volumes = service["command"], service.get("volumes", ())
            folder = next((e.removesuffix(":/data") for e in volumes if e.endswith(":/data")), "")
            first = words.index("/data") + 1 if folder else 2 if "console" in name else 3
            yield machine_server(name, host, folder, words[first:])


def kubernetes_servers(cluster_name: str, objects: Iterable[Document]) -> Iterator[Server]:
    """Yield the name, the workload, the zone and the cluster string of each pod's server."""
    for each in objects:
        workload, spec = each["metadata"]["name"], each.get("spec", {})
        name = workload.removeprefix(f"{cluster_name}-")
        role = re.sub(r"^(chain|spare)$", "storage", name.partition("-")[0])
        if "template" not in spec or role not in ROLES or name == workload:
            continue
        zone = spec["selector"]["matchLabels"].get("corfu-log/zone")
        containers = spec["template"]["spec"]["containers"]
        variables = {e["name"]: e.get("value") for one in containers for e in one.get("env", ())}
        first = spec.get("ordinals", {}).get("start", 1)
        for id_ in range(first, first + spec["replicas"]):
            own = name if role == "mirror" else f"{role}-{id_}"
            yield Server(own, workload, zone=zone, cluster=variables["CORFU_CLUSTER"])


def refuse_edits(found: Document, generated: Document, remedy: str) -> None:
    """Raise UsageError if the contents of files differ from those that would replace them."""
    old, new = ({*_settings(each, "")} for each in (found, generated))
    lines = [f"- {each}" for each in old - new] + [f"+ {each}" for each in new - old]
    edits = [e for e in lines if not any(re.fullmatch(pattern, e) for pattern in _NOT_EDITS)]
    edits = sorted(map(_without_secret, edits), key=lambda each: each[2:])
    if edits:
        more = [f"and {len(edits) - _LISTED_MAX} more"] if len(edits) > _LISTED_MAX else []
        listed = "".join(f"  {each}\n" for each in edits[:_LISTED_MAX] + more)
        raise UsageError(
            f"the generated files would lose (-) or gain (+) these settings:\n{listed}Move your "
            f"edits into {remedy}, and undo them in those files. If the cluster file causes a "
            "difference, first apply it without that change"
        )


def _without_secret(line: str) -> str:
    path = line.partition(" = ")[0]
    return f"{path} = (hidden)" if _MAY_BE_SECRET.search(f"{path}.") else line


def _settings(value: object, path: str) -> Iterator[str]:
    """Yield a line for each value. The order of a list is ignored."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _settings(each, f"{path}.{key}" if path else key)
    elif isinstance(value, list) and path.endswith((".command", ".CORFU_OPTIONS")):
        text = re.sub(r"^(corfu \w+) (serve|run)\b", r"\1 start", options_text(map(str, value)))
        options = re.split(r" (?=--)", text.replace(" --require-keys", ""))
        yield from (f"{path} = {each}" for each in options)
    elif isinstance(value, list):
        for each in value:
            is_named = isinstance(each, dict) and "name" in each
            yield from _settings(each, f"{path}.{each['name']}" if is_named else path)
    else:
        yield f"{path} = {value}"


def inventory_for(text: str, name: str, applied: Inventory | None) -> Inventory | None:
    """Return the inventory from which a file is generated again; None if it needs `with_image`."""
    if OVERWRITTEN not in text:
        return None
    if applied is None:
        raise UsageError(
            f"{name} is generated from servers.json, which is missing or outdated: give the "
            "deployment's folder with --folder"
        )
    return applied


def with_image(text: str, image: str, name: str) -> str:
    """Return an older or hand-written file with another image. Added containers keep theirs.

    Nothing else changes, because the file may have edits, and release 0.6 must be able to return.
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

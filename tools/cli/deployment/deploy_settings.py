"""Names, types and ranges of the settings in the cluster file."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from functools import partial
from typing import NamedTuple

from corfu.archiver.stores.s3 import parse_s3_url
from corfu.archiver.stores.store import StoreError
from corfu.cluster.addresses import parse_addresses, parse_reachable
from corfu.errors import UsageError
from corfu.gateway.core.identities import CERTIFICATE_FIELDS, MappingRule
from corfu.messages import name_problem
from corfu.storage_units.settings import JOURNAL_MB
from corfu.types import SyncMode

from .deploy_logins import JWKS_FILE
from .deploy_toml import MACHINE_EXAMPLE, KeyPath, PlanError

IMAGE_PATTERN = r"(?a)\w([\w.:/@-]*\w)?"
"""The characters of an image's name. None of them needs an escape in a quoted YAML string."""
PORT_MAX = 65535
_PORT_MIN = 1024
"""The servers run without the privilege to bind lower ports."""
_UNITS_MAX = 100

OLDER_TLS_SETTINGS = ("gateway_tls", "pulsar_tls", "console_tls")
"""The settings that `tls` replaces. Only in a deployment of release 0.6 may they differ from it."""


class _Rule(NamedTuple):
    """The valid values of a setting. `expected` completes the sentence "NAME must be"."""

    accepts: Callable[[object], bool]
    expected: str


def _integer(low: int, high: int | None = None) -> _Rule:
    return _Rule(
        lambda value: type(value) is int and low <= value and (high is None or value <= high),
        f"a whole number, {low} or more" if high is None else f"a whole number, {low} to {high}",
    )


def _one_of(*choices: int | str) -> _Rule:
    return _Rule(
        lambda value: type(value) is type(choices[0]) and value in choices,
        f"one of {', '.join(map(json.dumps, choices))}",
    )


def _text(pattern: str, expected: str) -> _Rule:
    return _Rule(
        lambda value: isinstance(value, str) and re.fullmatch(pattern, value) is not None, expected
    )


def _parses(value: object, parse: Callable[[str], object]) -> bool:
    if not isinstance(value, str):
        return False
    try:
        parse(value)
    except (UsageError, StoreError):
        return False
    return True


def _are_names(value: object) -> bool:
    return isinstance(value, list) and all(
        isinstance(each, str) and name_problem(each) is None for each in value
    )


_is_store = partial(_parses, parse=parse_s3_url)
_BOOLEAN = _Rule(lambda value: isinstance(value, bool), "true or false")
_PORT = _integer(_PORT_MIN, PORT_MAX)
# Other characters have a special meaning in unit files, Compose files or the shell.
_FOLDER = _text(
    r"(/(?!\.\.?(/|$))[A-Za-z0-9_.+-]+)+/?",
    'an absolute path of letters, digits and _ . + -, such as "/mnt/disk1/corfu"',
)
_WORD = _text(r"[A-Za-z0-9_.+:/=-]+", "letters, digits and _ . + : / = -")

_QUANTITY = _text(
    r"\d+(\.\d+)?([KMGTPE]i|[kMGTPE]|[eE]\d+)?", 'a Kubernetes quantity, such as "100Gi"'
)

_DEFAULTS = {
    "replica_port": _PORT,
    "unit_port": _PORT,
    "gateway_port": _PORT,
    "kinesis_port": _PORT,
    "pulsar_port": _PORT,
    "pulsar_http_port": _PORT,
    "archiver_port": _PORT,
    "console_port": _PORT,
    "data": _FOLDER,
}
"""Settings of the whole cluster that a machine can override."""

_CLUSTER = {
    "chains": _integer(1),
    "copies": _integer(1),
    "min_copies": _integer(1),
    "tls": _BOOLEAN,
    **dict.fromkeys(OLDER_TLS_SETTINGS, _BOOLEAN),
    "ipv6": _BOOLEAN,
    "keys": _BOOLEAN,
    "sync": _one_of(*(mode.value for mode in SyncMode)),
    "journal_mb": _one_of(*JOURNAL_MB),
    "together": _BOOLEAN,
    "image": _text(IMAGE_PATTERN, 'the name of a container image, such as "corfu-log:1"'),
    "archive": _BOOLEAN,
    "archive_store": _Rule(_is_store, 'a URL without credentials, such as "s3://bucket/prefix"'),
    "backup_store": _Rule(
        lambda value: _FOLDER.accepts(value) or (_is_store(value) and _WORD.accepts(value)),
        f'a URL without credentials, such as "s3://bucket/backup", or {_FOLDER.expected}',
    ),
    "backup_keep": _text(r"[1-9][0-9]{0,4}[mhd]", 'minutes, hours or days, such as "12h" or "7d"'),
    **_DEFAULTS,
    "machines": _Rule(
        lambda value: isinstance(value, dict),
        f"the line [machines], followed by a line for each machine, such as {MACHINE_EXAMPLE}",
    ),
    "logins": _Rule(
        lambda value: isinstance(value, dict), "the line [logins], followed by its settings"
    ),
    "kubernetes": _Rule(
        lambda value: isinstance(value, dict), "the line [kubernetes], followed by its settings"
    ),
    "mirrors": _Rule(
        lambda value: isinstance(value, dict) and all(isinstance(e, dict) for e in value.values()),
        "a section such as [mirrors.east] for each mirror, followed by its settings",
    ),
}

_MACHINE = {
    "replica": _BOOLEAN,
    "units": _integer(0, _UNITS_MAX),
    "gateway": _BOOLEAN,
    "kinesis": _BOOLEAN,
    "pulsar": _BOOLEAN,
    "archiver": _BOOLEAN,
    "console": _BOOLEAN,
    "backup": _BOOLEAN,
    "zone": _text(
        r"[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?",
        'a name of up to 63 letters, digits and _ . -, such as "eu-west-1a"',
    ),
    **_DEFAULTS,
    "unit_data": _Rule(
        lambda value: isinstance(value, list) and all(map(_FOLDER.accepts, value)),
        f"a list with a folder for each unit, each {_FOLDER.expected}",
    ),
    "archiver_data": _FOLDER,
    "gateway_advertise": _Rule(
        lambda value: _parses(value, parse_reachable),
        'the HOST:PORT that clients connect to, such as "kafka1.example:9092"',
    ),
    "mirrors": _Rule(_are_names, 'a list of the names of mirrors, such as ["east"]'),
}

_SERVERS = {"replica", "units", "gateway", "kinesis", "pulsar", "archiver", "console", "backup"}

_MIRROR = {
    "from": _Rule(
        lambda value: _parses(value, parse_addresses),
        'the replicas of the source cluster, such as "10.1.0.1:9700,10.1.0.2:9700"',
    ),
    "from_keys": _BOOLEAN,
    "streams": _Rule(
        lambda value: bool(value) and _are_names(value),
        'a list of one or more streams and tables, such as ["carts", "stock"]',
    ),
    "groups": _Rule(_are_names, 'a list of groups, such as ["seller"]'),
    "prefix": _text(r"[A-Za-z0-9_.-]*", 'letters, digits and _ . -, such as "east." or ""'),
    "failback": _text(r"[A-Za-z0-9_-]+", "the name of a mirror that the source has promoted"),
    "resume": _text(r"[A-Za-z0-9_-]+", "the name of a mirror that this cluster has promoted"),
    "policies": _BOOLEAN,
    "deletions": _BOOLEAN,
    "kafka_groups": _BOOLEAN,
}

_SECTION_NAME = re.compile(r"[a-z]([a-z0-9-]{0,13}[a-z0-9])?")
"""The name becomes part of a Kubernetes label, after the cluster's name."""

_KUBERNETES = {
    "namespace": _text(
        r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", 'a name of a-z, 0-9 and -, such as "logs"'
    ),
    "disk": _QUANTITY,
    "archiver_disk": _QUANTITY,
    "storage_class": _text(r"[a-z0-9.-]*", 'a name of a-z, 0-9, . and -, such as "fast-ssd"'),
}

# Spaces, quotes, backslashes and $ have a special meaning in unit files, Compose or Kubernetes.
_OPTION_VALUE = _text(
    r"[\w.,+:/=@*|?&%~#-]+", "letters, digits and _ . , + : / = @ * | ? & % ~ # -"
)
_MAPPING_RULES = _Rule(
    lambda value: (
        isinstance(value, list)
        and all(_OPTION_VALUE.accepts(each) and _parses(each, MappingRule.parse) for each in value)
    ),
    'a list of rules NAME=KEY without spaces or quotes, such as ["*@example.com=*"]',
)

_ISSUER = {
    "oauth_jwks": _text(
        rf"{re.escape(JWKS_FILE)}|https://[\w.:\[\]-]+/[\w.,+:/=@?&%~-]*",
        f'an https:// URL without credentials, or "{JWKS_FILE}" for a file that you provide',
    ),
    "oauth_ca": _BOOLEAN,
    "oauth_token_file": _BOOLEAN,
    "oauth_issuer": _OPTION_VALUE,
    "oauth_audience": _Rule(
        lambda value: all(
            map(_OPTION_VALUE.accepts, value if isinstance(value, list) else [value])
        ),
        f"a name or a list of names of {_OPTION_VALUE.expected}",
    ),
    "oauth_audience_claim": _OPTION_VALUE,
    "oauth_claim": _OPTION_VALUE,
    "oauth_map": _MAPPING_RULES,
}

_LOGINS = _ISSUER | {
    "issuers": _Rule(
        lambda value: (
            isinstance(value, dict)
            and all(
                _SECTION_NAME.fullmatch(name) and isinstance(value[name], dict) for name in value
            )
        ),
        "sections such as [logins.issuers.east], named with up to 15 of a-z, 0-9 and -",
    ),
    "tls_login_ca": _BOOLEAN,
    "tls_login_name": _one_of(*CERTIFICATE_FIELDS),
    "tls_login_map": _MAPPING_RULES,
    "passwords": _BOOLEAN,
}

_SECTIONS = (
    (_CLUSTER, "the whole cluster: move it to the top of the file, above every [section]"),
    (_MACHINE, "a machine: move it between the braces of a line under [machines]"),
    (_KUBERNETES, "Kubernetes: move it under the line [kubernetes]"),
    (_LOGINS, "logins: move it under the line [logins]"),
    (_MIRROR, "a mirror: move it under a line such as [mirrors.east]"),
)

_SYNONYMS = {
    "replicas": "copies",
    "replication_factor": "copies",
    "min_insync_replicas": "min_copies",
    "sequencer": "replica",
    "storage": "units",
    "kafka": "gateway",
    "source": "from",
    "topics": "streams",
    "store": "archive_store",
    "bucket": "archive_store",
    "rack": "zone",
    "ssl": "tls",
    "kinesis_tls": "tls",
    "data_dir": "data",
    "hosts": "machines",
    "nodes": "machines",
    "servers": "machines",
}
"""Names from other systems, which are too different for `get_close_matches` to find."""


def check_settings(table: Mapping[str, object]) -> None:
    """Check the name and value of each setting in a parsed cluster file.

    Raises:
        PlanError: A setting is unknown, misplaced or invalid, or there is no machine.
    """
    _check_table(table, _CLUSTER, ())
    machines, kubernetes = table.get("machines"), table.get("kubernetes")
    if isinstance(kubernetes, dict):
        _check_table(kubernetes, _KUBERNETES, ("kubernetes",))
    if isinstance(logins := table.get("logins"), dict):
        _check_table(logins, _LOGINS, ("logins",))
        for name, issuer in logins.get("issuers", {}).items():
            _check_table(issuer, _ISSUER, ("logins", "issuers", name))
    if not isinstance(machines, dict) or not machines:
        raise PlanError(
            f"there are no machines: list them under the line [machines], as in {MACHINE_EXAMPLE}",
            ("machines",),
        )
    for host, machine in machines.items():
        _check_machine(host, machine)
    mirrors = table.get("mirrors")
    for name, mirror in mirrors.items() if isinstance(mirrors, dict) else ():
        _check_mirror(name, mirror)


def _check_mirror(name: str, mirror: Mapping[str, object]) -> None:
    path = ("mirrors", name)
    if not _SECTION_NAME.fullmatch(name):
        text = f"a mirror cannot be named {name!r}: use up to 15 of a-z, 0-9 and -, such as east"
        raise PlanError(text, path)
    _check_table(mirror, _MIRROR, path)
    earlier = next((each for each in ("failback", "resume") if each in mirror), None)
    for setting in ("resume", "streams", "groups", "prefix"):
        if earlier not in (None, setting) and setting in mirror:
            text = f"with {earlier}, the earlier mirror decides what is copied: remove {setting}"
            raise PlanError(text, (*path, setting))
    for setting in ("from", earlier or "streams"):
        if setting not in mirror:
            raise PlanError(f"the mirror {name} needs {setting}: {_MIRROR[setting].expected}", path)


def _check_machine(host: str, machine: object) -> None:
    path = ("machines", host)
    if not isinstance(machine, dict):
        raise PlanError(
            _misplaced(host)
            or f'machine {host} needs its settings in braces: write "{host}" = {{units = 2}}',
            path,
        )
    # TOML reads an unquoted 10.0.0.1 as four nested tables.
    labels, inner = [host], machine
    while label := next((key for key in inner if isinstance(inner[key], dict)), None):
        if label in _MACHINE:
            break
        labels.append(label)
        inner = inner[label]
    if len(labels) > 1:
        raise PlanError(
            f'a host with dots needs quotes: write "{".".join(labels)}"', ("machines", *labels)
        )
    _check_table(machine, _MACHINE, path)


def _check_table(table: Mapping[str, object], rules: Mapping[str, _Rule], path: KeyPath) -> None:
    for name, value in table.items():
        rule = rules.get(name)
        if rule is None:
            raise PlanError(_unknown(name, value, rules), (*path, name))
        if not rule.accepts(value):
            raise PlanError(_invalid(name, value, rule), (*path, name))


def _misplaced(name: str) -> str | None:
    """Return the message for a setting that is in the wrong section, or None if it is unknown."""
    for rules, where in _SECTIONS:
        if name in rules:
            return f"{name} is a setting of {where}"
    return None


def _unknown(name: str, value: object, rules: Mapping[str, _Rule]) -> str:
    if misplaced := _misplaced(name):
        return misplaced
    rules = {each: rule for each, rule in rules.items() if each not in OLDER_TLS_SETTINGS}
    similar = [
        _SYNONYMS.get(name.lower(), ""),
        *get_close_matches(name.lower(), rules, cutoff=0.72),
    ]
    if choices := [each for each in similar if each in rules]:
        return f"unknown setting {name!r}: did you mean {' or '.join(dict.fromkeys(choices))}?"
    if isinstance(value, dict) and value.keys() & _SERVERS:
        return f"machine {name} is outside [machines]: move it under the line [machines]"
    return f"unknown setting {name!r}: remove it, or use one of {', '.join(rules)}"


def _invalid(name: str, value: object, rule: _Rule) -> str:
    # An invalid URL is not repeated, because it may contain a password.
    if name in ("machines", "kubernetes", "archive_store", "backup_store", "oauth_jwks", "issuers"):
        return f"{name} must be {rule.expected}"
    text = f"{name} must be {rule.expected}, not {json.dumps(value, default=str)}"
    if isinstance(value, str) and re.fullmatch("true|false|[1-9][0-9]{0,9}", value):
        return f"{text}: remove the quotes" if rule.accepts(json.loads(value)) else text
    if type(value) is int and rule.accepts(str(value)) and rule is not _QUANTITY:
        return f"{text}: put it in quotes"
    return text

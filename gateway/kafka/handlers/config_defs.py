"""The definitions, defaults and validation of topic, group and broker configs.

A topic accepts every config of Kafka 3 and 4, because applications set them automatically. Many
concern a Kafka broker's files. No client can observe that they have no effect here.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Mapping, Sequence

from msgspec import Struct

from corfu.formats.large import LARGE_BYTES_MAX
from corfu.gateway.kafka.broker.topic_policies import limit_configs
from corfu.gateway.kafka.messages import (
    DescribeConfigsResponse,
    IncrementalAlterConfigsRequest,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import CONFIGS
from corfu.messages import KeyHash, Retention

Config = DescribeConfigsResponse.Config
Change = IncrementalAlterConfigsRequest.Config
KEY_HASH = "corfu.key.hash"
"""A corfu-specific config of new topics: the hash that native writers use to partition keys."""
_VALUE_CHARACTERS_MAX = 4096
NO_EFFECT = "Accepted for compatibility, but has no effect."
INEFFECTIVE_BROKER_CONFIGS = frozenset({"log.segment.bytes", "min.insync.replicas"})
"""The described broker configs that may be changed, although they apply to no topic."""
_SECRET = re.compile(r"password|secret|jaas|\.key$")
_TUNING = re.compile(r"thread|fetchers|throttled|backoff|relogin|^log\.(segment|roll|index|preall)")
"""The broker configs that only tune Kafka's own threads and files, which no client can observe."""


class TopicDefaults(Struct, frozen=True):
    """The default settings of new topics, and whether topics are created on first use."""

    partitions: int = 4
    hash: KeyHash = KeyHash.MURMUR2
    auto_create: bool = True


class ConfigResourceType(enum.IntEnum):
    """The kinds of resource that have configs. This enum and those below use Kafka's numbers."""

    TOPIC = 2
    BROKER = 4
    BROKER_LOGGER = 8
    CLIENT_METRICS = 16
    GROUP = 32


class ConfigSource(enum.IntEnum):
    """Where a config's value comes from."""

    TOPIC = 1
    BROKER = 2
    ALL_BROKERS = 3
    STATIC = 4
    DEFAULT = 5
    GROUP = 8


class ConfigOperation(enum.IntEnum):
    """An operation of IncrementalAlterConfigs."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class ConfigType(enum.IntEnum):
    """The data type of a config."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


_LONG_MAX = 2**63 - 1
_TYPE_MAX = {ConfigType.INT: 2**31 - 1, ConfigType.LONG: _LONG_MAX, ConfigType.DOUBLE: 1}


class ConfigDef(Struct, frozen=True):
    """The definition of a config: its type, default, valid values and documentation."""

    type: ConfigType
    default: object
    minimum: int = 0
    choices: tuple[str, ...] = ()
    broker_name: str = ""
    """The name of the broker config that holds the default, if clients look for one."""
    effect: str = NO_EFFECT
    maximum: int | None = None
    """None means the maximum of the type."""


GROUP_DEFS = {
    name: ConfigDef(ConfigType.INT, default, allowed[0], maximum=allowed[-1])
    for name, (default, allowed) in CONFIGS.items()
}
_BOOLEAN_OFF = ConfigDef(ConfigType.BOOLEAN, "false", choices=("true", "false"))
_RETENTION = (
    "Records are kept at least this long. They are deleted by this limit if the archive is on (see "
    "corfu archive), and otherwise only by the retention of the whole log."
)
_COMPACTION = "It takes effect if the archive is on: see corfu archive."
_LEVEL = "The level at which gateways compress for this compression.type."
TOPIC_DEFS = {
    "cleanup.policy": ConfigDef(
        ConfigType.LIST,
        "delete",
        choices=("compact", "delete"),
        broker_name="log.cleanup.policy",
        effect="Compaction needs the archive. Without it, a compacted topic keeps every record, so "
        "the log can have no retention.",
    ),
    "compression.gzip.level": ConfigDef(ConfigType.INT, -1, -1, effect=_LEVEL, maximum=9),
    "compression.lz4.level": ConfigDef(ConfigType.INT, 9, 1, effect=_LEVEL, maximum=17),
    "compression.type": ConfigDef(
        ConfigType.STRING,
        "producer",
        choices=("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
        broker_name="compression.type",
        effect="The codec in which batches are stored. Native records are not affected.",
    ),
    "compression.zstd.level": ConfigDef(ConfigType.INT, 3, -131072, effect=_LEVEL, maximum=22),
    "delete.retention.ms": ConfigDef(ConfigType.LONG, 86_400_000, effect=_COMPACTION),
    "file.delete.delay.ms": ConfigDef(ConfigType.LONG, 60_000),
    "flush.messages": ConfigDef(ConfigType.LONG, _LONG_MAX, 1),
    "flush.ms": ConfigDef(ConfigType.LONG, _LONG_MAX),
    "follower.replication.throttled.replicas": ConfigDef(ConfigType.LIST, ""),
    "index.interval.bytes": ConfigDef(ConfigType.INT, 4096),
    "leader.replication.throttled.replicas": ConfigDef(ConfigType.LIST, ""),
    "local.retention.bytes": ConfigDef(ConfigType.LONG, -2, -2),
    "local.retention.ms": ConfigDef(ConfigType.LONG, -2, -2),
    "max.compaction.lag.ms": ConfigDef(ConfigType.LONG, _LONG_MAX, 1, effect=_COMPACTION),
    "max.message.bytes": ConfigDef(
        ConfigType.INT,
        1_048_588,
        broker_name="message.max.bytes",
        effect="The maximum batch size in bytes.",
        maximum=LARGE_BYTES_MAX,
    ),
    "message.timestamp.after.max.ms": ConfigDef(
        ConfigType.LONG, 3_600_000, effect="How far a record's timestamp may be in the future."
    ),
    "message.timestamp.before.max.ms": ConfigDef(
        ConfigType.LONG, _LONG_MAX, effect="How far a record's timestamp may be in the past."
    ),
    "message.timestamp.type": ConfigDef(
        ConfigType.STRING,
        "CreateTime",
        choices=("CreateTime", "LogAppendTime"),
        broker_name="log.message.timestamp.type",
        effect="Use the producer's or the gateway's timestamp. Native records keep their own.",
    ),
    "min.cleanable.dirty.ratio": ConfigDef(ConfigType.DOUBLE, 0.5),
    "min.compaction.lag.ms": ConfigDef(ConfigType.LONG, 0, effect=_COMPACTION),
    "min.insync.replicas": ConfigDef(
        ConfigType.INT,
        1,
        1,
        broker_name="min.insync.replicas",
        effect="At most the cluster's min_copies, which applies to all topics.",
    ),
    "preallocate": _BOOLEAN_OFF,
    "remote.log.copy.disable": _BOOLEAN_OFF,
    "remote.log.delete.on.disable": _BOOLEAN_OFF,
    "remote.storage.enable": _BOOLEAN_OFF,
    "retention.bytes": ConfigDef(
        ConfigType.LONG, -1, -_LONG_MAX, broker_name="log.retention.bytes", effect=_RETENTION
    ),
    "retention.ms": ConfigDef(
        ConfigType.LONG, -1, -1, broker_name="log.retention.ms", effect=_RETENTION
    ),
    "segment.bytes": ConfigDef(ConfigType.INT, 1 << 30, 14, broker_name="log.segment.bytes"),
    "segment.index.bytes": ConfigDef(ConfigType.INT, 10 << 20, 4),
    "segment.jitter.ms": ConfigDef(ConfigType.LONG, 0),
    "segment.ms": ConfigDef(ConfigType.LONG, 604_800_000, 1),
    "unclean.leader.election.enable": ConfigDef(
        ConfigType.BOOLEAN,
        "false",
        choices=("false",),
        effect="Only an operator can give up records: see corfu chain abandon.",
    ),
}
TOPIC_CONFIGS = {name: str(key.default) for name, key in TOPIC_DEFS.items()}
"""The default value of each topic config."""
_OTHER_VERSION_DEFS = {
    "errors.deadletterqueue.group.enable": _BOOLEAN_OFF,
    "max.decompressed.message.bytes": ConfigDef(
        ConfigType.INT,
        2**31 - 9,
        1,
        effect="The maximum size in bytes of a record in a compressed batch.",
    ),
    "message.downconversion.enable": ConfigDef(
        ConfigType.BOOLEAN, "true", choices=("true", "false")
    ),
    "message.format.version": ConfigDef(ConfigType.STRING, "3.0-IV1"),
    "message.timestamp.difference.max.ms": ConfigDef(
        ConfigType.LONG,
        _LONG_MAX,
        effect="The default of message.timestamp.before.max.ms and message.timestamp.after.max.ms.",
    ),
    "remote.copy.lag.bytes": ConfigDef(ConfigType.LONG, -1, -1),
    "remote.copy.lag.ms": ConfigDef(ConfigType.LONG, 0, -1),
}
"""The topic configs of Kafka versions before and after 4.0.

They are described only where they are set, so that Kafka 4.0 accepts a copy of other descriptions.
"""
_ACCEPTED_DEFS = TOPIC_DEFS | _OTHER_VERSION_DEFS


def timestamp_defaults(configs: Mapping[str, str]) -> dict[str, str]:
    """Return the defaults that a topic's `message.timestamp.difference.max.ms` replaces."""
    limit = configs.get("message.timestamp.difference.max.ms")
    names = "message.timestamp.before.max.ms", "message.timestamp.after.max.ms"
    return {} if limit is None else dict.fromkeys(names, limit)


def new_topic_configs(
    given: Mapping[str, str | None], defaults: TopicDefaults
) -> tuple[dict[str, str], KeyHash]:
    """Validate and return the configs and the key hash of a new topic, or raise RefusedError."""
    values = {
        name: _validate(_ACCEPTED_DEFS, name, value)
        for name, value in given.items()
        if name != KEY_HASH
    }
    hash_ = (given.get(KEY_HASH) or defaults.hash.name).strip().upper()
    if hash_ not in KeyHash.__members__:
        text = f"{KEY_HASH} must be murmur2, crc32 or native, not {given[KEY_HASH]!r:.60}"
        raise RefusedError(Code.INVALID_CONFIG, text)
    return values, KeyHash[hash_]


def topic_config_changes(
    configs: Mapping[str, str], hash_: KeyHash, changes: Sequence[Change]
) -> dict[str, str | None]:
    """Validate changes to a topic's configs and return the new values, or raise RefusedError."""
    same_hash = (KEY_HASH, ConfigOperation.SET, hash_.name)
    return {
        each.name: apply_change(_ACCEPTED_DEFS, configs, each)
        for each in changes
        if (each.name, each.config_operation, (each.value or "").strip().upper()) != same_hash
    }


def describe_topic_configs(
    configs: Mapping[str, str], hash_: KeyHash, retention: Retention
) -> list[Config]:
    """Return all configs of a topic: those that were set, and the defaults of the others."""
    defaults = TOPIC_CONFIGS | limit_configs(retention) | timestamp_defaults(configs)
    # Earlier versions stored any size. Describe the one that applies, which is accepted back.
    if int(configs.get("max.message.bytes", 0)) > LARGE_BYTES_MAX:
        configs = {**configs, "max.message.bytes": str(LARGE_BYTES_MAX)}
    # Read-only, so that MirrorMaker does not try to set it in Kafka.
    described = [
        Config(KEY_HASH, hash_.name.lower(), True, ConfigSource.DEFAULT, (), ConfigType.STRING)
    ]
    synonym = DescribeConfigsResponse.Synonym
    for name, key in _ACCEPTED_DEFS.items():
        if name in _OTHER_VERSION_DEFS and name not in configs:
            continue
        default = defaults.get(name, str(key.default))
        synonyms = [synonym(key.broker_name or name, default, ConfigSource.DEFAULT)]
        if name in configs:
            synonyms.insert(0, synonym(name, configs[name], ConfigSource.TOPIC))
        value, source = synonyms[0].value, synonyms[0].source
        described.append(Config(name, value, False, source, synonyms, key.type, key.effect))
    return described


def _config_def(keys: Mapping[str, ConfigDef], name: str) -> ConfigDef:
    if name not in keys:
        reason = "is fixed when a topic is created" if name == KEY_HASH else "is unknown"
        raise RefusedError(Code.INVALID_CONFIG, f"the config {name} {reason}")
    return keys[name]


def broker_config_def(name: str) -> ConfigDef:
    """Return the definition of a broker config. Reject names that suggest a secret."""
    if _SECRET.search(name):
        text = f"{name} would have no effect, and every reader of the log could see it"
        raise RefusedError(Code.INVALID_CONFIG, text)
    if name in ("log.retention.hours", "log.retention.minutes"):
        text = f"{name} cannot be set: use `corfu retention set`, which applies to the whole log"
        raise RefusedError(Code.INVALID_CONFIG, text)
    known = (key for key in TOPIC_DEFS.values() if key.broker_name == name)
    return next(known, ConfigDef(ConfigType.STRING, ""))


def check_tuning(name: str) -> None:
    """Refuse a broker config that gateways lack, unless ignoring it changes no behaviour."""
    if not _TUNING.search(name):
        text = (
            f"{name} would have no effect: use a topic config, an option of `corfu gateway kafka`, "
            "or `corfu retention set`"
        )
        raise RefusedError(Code.INVALID_CONFIG, text)


def _validate(keys: Mapping[str, ConfigDef], name: str, value: str | None) -> str:
    """Return a config value in its normalized, stored form, or raise RefusedError."""
    key = _config_def(keys, name)
    if value is None or len(value) > _VALUE_CHARACTERS_MAX:
        text = f"{name} needs a value, of at most {_VALUE_CHARACTERS_MAX} characters"
        raise RefusedError(Code.INVALID_CONFIG, text)
    if key.type in _TYPE_MAX:
        try:
            number = float(value) if key.type is ConfigType.DOUBLE else int(value)
        except ValueError:
            number = math.nan
        maximum = key.maximum or _TYPE_MAX[key.type]
        if not key.minimum <= number <= maximum:
            text = f"{name} must be a number from {key.minimum} to {maximum}, not {value!r}"
            raise RefusedError(Code.INVALID_CONFIG, text)
        return str(number)
    value = value.lower() if key.type is ConfigType.BOOLEAN else value
    items = _items(value) if key.type is ConfigType.LIST else [value.strip()]
    if key.choices and not set(items) <= set(key.choices):
        text = f"{name} must be {' or '.join(key.choices)}, not {value!r}"
        raise RefusedError(Code.INVALID_CONFIG, text)
    return ",".join(items)


def _items(value: str) -> list[str]:
    return list(dict.fromkeys(item.strip() for item in value.split(",") if item.strip()))


def apply_change(
    keys: Mapping[str, ConfigDef], configs: Mapping[str, str], change: Change
) -> str | None:
    """Return a config's value after a change, or None if it reverts to its default."""
    name, value, operation = change.name, change.value, change.config_operation
    if operation == ConfigOperation.DELETE:
        return None
    if value is None or operation not in list(ConfigOperation):
        raise RefusedError(Code.INVALID_REQUEST, f"{name} needs a value and a known operation")
    if operation != ConfigOperation.SET:
        key = _config_def(keys, name)
        if key.type is not ConfigType.LIST:
            raise RefusedError(Code.INVALID_CONFIG, f"{name} is not a list")
        old, given = _items(configs.get(name, str(key.default))), _items(value)
        appends = operation == ConfigOperation.APPEND
        value = ",".join(old + given if appends else (item for item in old if item not in given))
    return _validate(keys, name, value)

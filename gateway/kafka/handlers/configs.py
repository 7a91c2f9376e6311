"""The handler that describes and alters the configs of topics, groups and brokers."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from msgspec import Struct

from corfu.batches import BATCH_BYTES_MAX
from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Broker
from corfu.gateway.core.topics import configure_topic, discover_topics
from corfu.gateway.kafka.connection import CONNECTIONS_MAX, REQUEST_BYTES_MAX, RESERVED_BYTES_MAX
from corfu.gateway.kafka.messages import (
    AlterConfigsRequest,
    AlterConfigsResponse,
    DescribeConfigsRequest,
    DescribeConfigsResponse,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
    ListConfigResourcesRequest,
    ListConfigResourcesResponse,
    RequestContext,
)
from corfu.gateway.state.commands import ConfigureBroker, ConfigureGroup
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import CONFIGS
from corfu.gateway.state.topics import Topic
from corfu.messages import KeyHash, Retention

Config = DescribeConfigsResponse.Config
Change = IncrementalAlterConfigsRequest.Config

REPLICAS_MAX = 3
"""The maximum number of gateways that are listed as a partition's replicas."""
KEY_HASH = "corfu.key.hash"
"""A corfu-specific config of new topics: the hash that native writers use to partition keys."""

_REQUEST_TIMEOUT_S = 10.0
_VALUE_CHARACTERS_MAX = 4096
_NO_EFFECT = "Accepted for compatibility, but has no effect."
_SECRET = re.compile(r"password|secret|jaas|\.key$")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


class TopicDefaults(Struct, frozen=True):
    """The default settings of new topics, and whether topics are created on first use."""

    partitions: int = 4
    hash: KeyHash = KeyHash.MURMUR2
    auto_create: bool = True


class ResourceType(enum.IntEnum):
    """The kinds of resource that have configs. This enum and those below use Kafka's numbers."""

    TOPIC = 2
    BROKER = 4
    BROKER_LOGGER = 8
    CLIENT_METRICS = 16
    GROUP = 32


class _Source(enum.IntEnum):
    TOPIC = 1
    BROKER = 2
    ALL_BROKERS = 3
    STATIC = 4
    DEFAULT = 5
    GROUP = 8


class _Operation(enum.IntEnum):
    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class _Type(enum.IntEnum):
    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


_LONG_MAX = 2**63 - 1
_TYPE_MAX = {_Type.INT: 2**31 - 1, _Type.LONG: _LONG_MAX, _Type.DOUBLE: 1}


class _ConfigDef(Struct, frozen=True):
    type: _Type
    default: object
    minimum: int = 0
    choices: tuple[str, ...] = ()
    broker_name: str = ""
    """The name of the broker config that holds the default, if clients look for one."""
    effect: str = _NO_EFFECT
    maximum: int | None = None
    """None means the maximum of the type."""


_GROUP_DEFS = {
    name: _ConfigDef(_Type.INT, default, allowed[0], maximum=allowed[-1])
    for name, (default, allowed) in CONFIGS.items()
}
_BOOLEAN_OFF = _ConfigDef(_Type.BOOLEAN, "false", choices=("true", "false"))
_RETENTION = "Retention is set for the whole log, not per topic: see corfu retention."
_TOPIC_DEFS = {
    "cleanup.policy": _ConfigDef(
        _Type.LIST,
        "delete",
        choices=("compact", "delete"),
        broker_name="log.cleanup.policy",
        effect="A compacted topic keeps every record, so the log can have no retention.",
    ),
    "compression.gzip.level": _ConfigDef(_Type.INT, -1, -1),
    "compression.lz4.level": _ConfigDef(_Type.INT, 9, 1),
    "compression.type": _ConfigDef(
        _Type.STRING,
        "producer",
        choices=("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
        broker_name="compression.type",
    ),
    "compression.zstd.level": _ConfigDef(_Type.INT, 3, -131072),
    "delete.retention.ms": _ConfigDef(_Type.LONG, 86_400_000),
    "file.delete.delay.ms": _ConfigDef(_Type.LONG, 60_000),
    "flush.messages": _ConfigDef(_Type.LONG, _LONG_MAX, 1),
    "flush.ms": _ConfigDef(_Type.LONG, _LONG_MAX),
    "follower.replication.throttled.replicas": _ConfigDef(_Type.LIST, ""),
    "index.interval.bytes": _ConfigDef(_Type.INT, 4096),
    "leader.replication.throttled.replicas": _ConfigDef(_Type.LIST, ""),
    "local.retention.bytes": _ConfigDef(_Type.LONG, -2, -2),
    "local.retention.ms": _ConfigDef(_Type.LONG, -2, -2),
    "max.compaction.lag.ms": _ConfigDef(_Type.LONG, _LONG_MAX, 1),
    "max.message.bytes": _ConfigDef(
        _Type.INT,
        BATCH_BYTES_MAX,
        broker_name="message.max.bytes",
        effect=f"The maximum batch size in bytes, capped at {BATCH_BYTES_MAX}.",
    ),
    "message.timestamp.after.max.ms": _ConfigDef(
        _Type.LONG, 3_600_000, effect="How far a record's timestamp may be in the future."
    ),
    "message.timestamp.before.max.ms": _ConfigDef(
        _Type.LONG, _LONG_MAX, effect="How far a record's timestamp may be in the past."
    ),
    "message.timestamp.type": _ConfigDef(
        _Type.STRING,
        "CreateTime",
        choices=("CreateTime", "LogAppendTime"),
        broker_name="log.message.timestamp.type",
        effect="Use the producer's or the gateway's timestamp. Native records keep their own.",
    ),
    "min.cleanable.dirty.ratio": _ConfigDef(_Type.DOUBLE, 0.5),
    "min.compaction.lag.ms": _ConfigDef(_Type.LONG, 0),
    "min.insync.replicas": _ConfigDef(
        _Type.INT,
        1,
        1,
        broker_name="min.insync.replicas",
        effect="One gateway is enough: an acknowledged record is on every unit of its chain.",
    ),
    "preallocate": _BOOLEAN_OFF,
    "remote.log.copy.disable": _BOOLEAN_OFF,
    "remote.log.delete.on.disable": _BOOLEAN_OFF,
    "remote.storage.enable": _BOOLEAN_OFF,
    "retention.bytes": _ConfigDef(
        _Type.LONG, -1, -_LONG_MAX, broker_name="log.retention.bytes", effect=_RETENTION
    ),
    "retention.ms": _ConfigDef(
        _Type.LONG, -1, -1, broker_name="log.retention.ms", effect=_RETENTION
    ),
    "segment.bytes": _ConfigDef(_Type.INT, 1 << 30, 14, broker_name="log.segment.bytes"),
    "segment.index.bytes": _ConfigDef(_Type.INT, 10 << 20, 4),
    "segment.jitter.ms": _ConfigDef(_Type.LONG, 0),
    "segment.ms": _ConfigDef(_Type.LONG, 604_800_000, 1),
    "unclean.leader.election.enable": _BOOLEAN_OFF,
}
TOPIC_CONFIGS = {name: str(key.default) for name, key in _TOPIC_DEFS.items()}
"""The default value of each topic config."""


class _Result(Protocol):
    error_code: Code
    error_message: str | None


@contextlib.contextmanager
def report_errors(result: _Result | None = None) -> Iterator[None]:
    """Record a rejection or an unavailable log as the error of one result of an admin response.

    Without a `result`, the whole request is rejected.
    """
    try:
        yield
    except (RefusedError, UnavailableError) as error:
        code = error.code if isinstance(error, RefusedError) else Code.REQUEST_TIMED_OUT
        if result is None:
            raise RefusedError(code, str(error)) from error
        result.error_code, result.error_message = code, str(error)


def check_topic_name(name: str) -> None:
    """Raise RefusedError unless `name` is a valid Kafka topic name."""
    if not _NAME.fullmatch(name) or name in (".", ".."):
        text = "a topic name must be 1 to 249 letters, digits, '.', '_' or '-', and not . or .."
        raise RefusedError(Code.INVALID_TOPIC_EXCEPTION, text)


def require_topic(broker: Broker, name: str) -> Topic:
    """Return the topic with this name, or raise RefusedError."""
    if (topic := broker.state.topic(name)) is None:
        raise RefusedError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name}")
    return topic


async def get_retention(broker: Broker) -> Retention:
    """Fetch the log's retention policy. May raise UnavailableError."""
    return (await broker.log.directory.retention(broker.now() + _REQUEST_TIMEOUT_S)).retention


def new_topic_configs(
    given: Mapping[str, str | None], defaults: TopicDefaults
) -> tuple[dict[str, str], KeyHash]:
    """Validate and return the configs and the key hash of a new topic, or raise RefusedError."""
    configs = {
        name: _validate(_TOPIC_DEFS, name, value)
        for name, value in given.items()
        if name != KEY_HASH
    }
    hash_ = (given.get(KEY_HASH) or defaults.hash.name).upper()
    if hash_ not in ("MURMUR2", "CRC32"):
        raise RefusedError(Code.INVALID_CONFIG, f"{KEY_HASH} must be murmur2 or crc32")
    return configs, KeyHash[hash_]


def describe_topic_configs(
    configs: Mapping[str, str], hash_: KeyHash, retention: Retention
) -> list[Config]:
    """Return all configs of a topic.

    If the log overrides a config, the value that was set appears as its first synonym.
    """
    effective = {
        "retention.ms": retention.time_s * 1000 or -1,
        "retention.bytes": retention.size_bytes or -1,
        "min.insync.replicas": 1,
    }
    if int(configs.get("max.message.bytes", 0)) > BATCH_BYTES_MAX:
        effective["max.message.bytes"] = BATCH_BYTES_MAX
    # Read-only, so that MirrorMaker does not try to set it in Kafka.
    described = [Config(KEY_HASH, hash_.name.lower(), True, _Source.DEFAULT, (), _Type.STRING)]
    synonym = DescribeConfigsResponse.Synonym
    for name, key in _TOPIC_DEFS.items():
        default = str(effective.get(name, key.default))
        synonyms = [synonym(key.broker_name or name, default, _Source.DEFAULT)]
        if name in configs:
            synonyms.insert(0, synonym(name, configs[name], _Source.TOPIC))
        value = default if name in effective else synonyms[0].value
        described.append(
            Config(name, value, False, synonyms[0].source, synonyms, key.type, key.effect)
        )
    return described


def _config_def(keys: Mapping[str, _ConfigDef], name: str) -> _ConfigDef:
    if name not in keys:
        reason = "is fixed when a topic is created" if name == KEY_HASH else "is unknown"
        raise RefusedError(Code.INVALID_CONFIG, f"the config {name} {reason}")
    return keys[name]


def _broker_config_def(name: str) -> _ConfigDef:
    if _SECRET.search(name):
        text = f"{name} would have no effect, and every reader of the log could see it"
        raise RefusedError(Code.INVALID_CONFIG, text)
    known = (key for key in _TOPIC_DEFS.values() if key.broker_name == name)
    return next(known, _ConfigDef(_Type.STRING, ""))


def _validate(keys: Mapping[str, _ConfigDef], name: str, value: str | None) -> str:
    """Return a config value in its normalized, stored form, or raise RefusedError."""
    key = _config_def(keys, name)
    if value is None or len(value) > _VALUE_CHARACTERS_MAX:
        text = f"{name} needs a value, of at most {_VALUE_CHARACTERS_MAX} characters"
        raise RefusedError(Code.INVALID_CONFIG, text)
    if key.type in _TYPE_MAX:
        try:
            number = float(value) if key.type is _Type.DOUBLE else int(value)
        except ValueError:
            number = math.nan
        maximum = key.maximum or _TYPE_MAX[key.type]
        if not key.minimum <= number <= maximum:
            text = f"{name} must be a number from {key.minimum} to {maximum}, not {value!r}"
            raise RefusedError(Code.INVALID_CONFIG, text)
        return str(number)
    value = value.lower() if key.type is _Type.BOOLEAN else value
    items = _items(value) if key.type is _Type.LIST else [value.strip()]
    if key.choices and not set(items) <= set(key.choices):
        text = f"{name} must be {' or '.join(key.choices)}, not {value!r}"
        raise RefusedError(Code.INVALID_CONFIG, text)
    return ",".join(items)


def _items(value: str) -> list[str]:
    return list(dict.fromkeys(item.strip() for item in value.split(",") if item.strip()))


def _apply_change(
    keys: Mapping[str, _ConfigDef], configs: Mapping[str, str], change: Change
) -> str | None:
    """Return a config's value after a change, or None if it reverts to its default."""
    name, value, operation = change.name, change.value, change.config_operation
    if operation == _Operation.DELETE:
        return None
    if value is None or operation not in list(_Operation):
        raise RefusedError(Code.INVALID_REQUEST, f"{name} needs a value and a known operation")
    if operation != _Operation.SET:
        key = _config_def(keys, name)
        if key.type is not _Type.LIST:
            raise RefusedError(Code.INVALID_CONFIG, f"{name} is not a list")
        old, given = _items(configs.get(name, str(key.default))), _items(value)
        appends = operation == _Operation.APPEND
        value = ",".join(old + given if appends else (item for item in old if item not in given))
    return _validate(keys, name, value)


class ConfigHandler:
    """Handles the requests that describe and alter configs. Any gateway can serve them."""

    def __init__(self, broker: Broker, defaults: TopicDefaults) -> None:
        self._broker = broker
        self._defaults = defaults

    async def describe(
        self, request: DescribeConfigsRequest, context: RequestContext
    ) -> DescribeConfigsResponse:
        """Handle DescribeConfigs: return the effective configs."""
        with report_errors():
            await discover_topics(self._broker)
            retention = await get_retention(self._broker)
        results = []
        distinct = {(each.resource_type, each.resource_name): each for each in request.resources}
        for (kind, name), requested in distinct.items():
            result = DescribeConfigsResponse.Result(resource_type=kind, resource_name=name)
            with report_errors(result):
                result.configs = [
                    each
                    for each in self._configs(kind, name, retention)
                    if not requested.configuration_keys or each.name in requested.configuration_keys
                ]
            for each in result.configs:
                each.synonyms = each.synonyms if request.include_synonyms else ()
                each.documentation = each.documentation if request.include_documentation else None
            results.append(result)
            # Web consoles request all topics at once, which must not block other clients.
            await asyncio.sleep(0)
        return DescribeConfigsResponse(results)

    def _configs(self, kind: int, name: str, retention: Retention) -> list[Config]:
        match kind:
            case ResourceType.TOPIC:
                check_topic_name(name)
                topic = require_topic(self._broker, name)
                return describe_topic_configs(topic.configs, topic.hash, retention)
            case ResourceType.GROUP:
                return self._group_configs(name)
            case ResourceType.BROKER:
                return self._broker_configs(name, retention)
            case _ if kind in list(ResourceType):
                return []
            case _:
                raise RefusedError(Code.INVALID_REQUEST, f"unknown type of resource: {kind}")

    def _group_configs(self, group: str) -> list[Config]:
        groups, described = self._broker.state.groups, []
        for name in CONFIGS:
            source = _Source.GROUP if name in groups.configs.get(group, ()) else _Source.DEFAULT
            described.append(
                Config(name, str(groups.config(group, name)), False, source, (), _Type.INT)
            )
        return described

    def _configured(self, broker: str) -> dict[str, str]:
        """Return the configs that admins have set for one gateway, or for all if the id is ""."""
        state = self._broker.state
        if broker and broker not in map(str, state.nodes):
            raise RefusedError(Code.INVALID_REQUEST, f"there is no gateway {broker}")
        return state.broker_configs.get(broker, {})

    def _broker_configs(self, broker: str, retention: Retention) -> list[Config]:
        if broker not in ("", str(self._broker.node)):
            text = f"this is gateway {self._broker.node}, not {broker}"
            raise RefusedError(Code.INVALID_REQUEST, text)
        effective = {each.name: each for each in self._own_configs(retention)}
        described = dict(effective) if broker else {}
        source = _Source.BROKER if broker else _Source.ALL_BROKERS
        for name, configured in self._configured(broker).items():
            value = effective[name].value if name in effective else configured
            synonyms = [DescribeConfigsResponse.Synonym(name, configured, source)]
            described[name] = Config(name, value, False, source, synonyms, _Type.STRING, _NO_EFFECT)
        return list(described.values())

    def _own_configs(self, retention: Retention) -> list[Config]:
        own = {
            "auto.create.topics.enable": self._defaults.auto_create,
            "broker.id": self._broker.node,
            "default.replication.factor": min(REPLICAS_MAX, len(self._broker.state.live_nodes())),
            "delete.topic.enable": True,
            "max.connections": CONNECTIONS_MAX,
            "node.id": self._broker.node,
            "num.partitions": self._defaults.partitions,
            "queued.max.request.bytes": RESERVED_BYTES_MAX,
            "socket.request.max.bytes": REQUEST_BYTES_MAX,
        }
        described = []
        for name, value in own.items():
            type_ = _Type.BOOLEAN if isinstance(value, bool) else _Type.INT
            described.append(Config(name, str(value).lower(), True, _Source.STATIC, (), type_))
        for each in describe_topic_configs({}, self._defaults.hash, retention):
            if (key := _TOPIC_DEFS.get(each.name)) and key.broker_name:
                each.name, each.read_only = key.broker_name, True
                described.append(each)
        return described

    async def list_resources(
        self, request: ListConfigResourcesRequest, context: RequestContext
    ) -> ListConfigResourcesResponse:
        """Handle ListConfigResources. Version 0 lists only client metrics; there are none."""
        kinds = set(request.resource_types or (ResourceType if context.version else ()))
        if not kinds <= set(ResourceType):
            raise RefusedError(Code.UNSUPPORTED_VERSION)
        with report_errors():
            await discover_topics(self._broker)
        state, described = self._broker.state, ListConfigResourcesResponse.Resource
        found = [
            *(described(topic.name, ResourceType.TOPIC) for topic in state.topics.values()),
            *(described(str(node.id), ResourceType.BROKER) for node in state.live_nodes()),
            *(described(group, ResourceType.GROUP) for group in state.groups.configs),
        ]
        return ListConfigResourcesResponse(
            config_resources=[each for each in found if each.resource_type in kinds]
        )

    async def alter(
        self, request: AlterConfigsRequest, context: RequestContext
    ) -> AlterConfigsResponse:
        """Handle AlterConfigs: replace all configs of each resource."""
        resources = [
            IncrementalAlterConfigsRequest.Resource(
                each.resource_type,
                each.resource_name,
                [Change(config.name, _Operation.SET, config.value) for config in each.configs],
            )
            for each in request.resources
        ]
        return AlterConfigsResponse(
            await self._alter_all(resources, validate_only=request.validate_only, replace=True)
        )

    async def alter_incrementally(
        self, request: IncrementalAlterConfigsRequest, context: RequestContext
    ) -> IncrementalAlterConfigsResponse:
        """Handle IncrementalAlterConfigs: change the listed configs of each resource."""
        return IncrementalAlterConfigsResponse(
            await self._alter_all(
                request.resources, validate_only=request.validate_only, replace=False
            )
        )

    async def _alter_all(
        self,
        resources: Sequence[IncrementalAlterConfigsRequest.Resource],
        *,
        validate_only: bool,
        replace: bool,
    ) -> list[AlterConfigsResponse.Result]:
        with report_errors():
            await discover_topics(self._broker)
        named = Counter((each.resource_type, each.resource_name) for each in resources)
        results = []
        for each in resources:
            kind, name = each.resource_type, each.resource_name
            results.append(AlterConfigsResponse.Result(resource_type=kind, resource_name=name))
            with report_errors(results[-1]):
                if named[kind, name] > 1 or len({c.name for c in each.configs}) < len(each.configs):
                    raise RefusedError(Code.INVALID_REQUEST, "a resource or config is listed twice")
                await self._alter(
                    kind, name, each.configs, validate_only=validate_only, replace=replace
                )
        return results

    async def _alter(
        self, kind: int, name: str, changes: Sequence[Change], *, validate_only: bool, replace: bool
    ) -> None:
        broker = self._broker
        match kind:
            case ResourceType.TOPIC:
                topic = require_topic(broker, name)
                values = {
                    each.name: _apply_change(_TOPIC_DEFS, topic.configs, each) for each in changes
                }
                if not validate_only:
                    await configure_topic(broker, topic, values, replace=replace)
            case ResourceType.GROUP if name:
                numbers: dict[str, int | None] = dict.fromkeys(CONFIGS if replace else ())
                for each in changes:
                    value = _apply_change(_GROUP_DEFS, {}, each)
                    numbers[each.name] = None if value is None else int(value)
                if not validate_only:
                    await broker.write(ConfigureGroup(name, numbers))
            case ResourceType.BROKER:
                keys = {each.name: _broker_config_def(each.name) for each in changes}
                values = {
                    each.name: _apply_change(keys, self._configured(name), each) for each in changes
                }
                if not validate_only:
                    await broker.write(ConfigureBroker(name, values, replace))
            case _:
                text = "only the configs of a topic, a group or a broker can be altered"
                raise RefusedError(Code.INVALID_REQUEST, text)

"""The configs of topics, groups and gateways, and the desk that describes and alters them.

A topic takes every config that Kafka knows, because programs set them unasked. Most are about a
broker's files and do nothing here; each says so in its documentation.
"""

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
from corfu.gateway.core.broker import Books
from corfu.gateway.core.topics import configure_topic, find_topics
from corfu.gateway.kafka.connection import CONNECTIONS_MAX, HELD_BYTES_MAX, REQUEST_BYTES_MAX
from corfu.gateway.kafka.messages import (
    AlterConfigsRequest,
    AlterConfigsResponse,
    Caller,
    DescribeConfigsRequest,
    DescribeConfigsResponse,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
    ListConfigResourcesRequest,
    ListConfigResourcesResponse,
)
from corfu.gateway.state.commands import BrokerConfigured, GroupConfigured
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import CONFIGS
from corfu.gateway.state.topics import Topic
from corfu.messages import KeyHash, Retention

Config = DescribeConfigsResponse.Config
Change = IncrementalAlterConfigsRequest.Config

REPLICAS_MAX = 3
"""So many gateways are named as a partition's replicas."""
KEY_HASH = "corfu.key.hash"
"""Our own config of a new topic: how native writers find a key's partition."""

_ASK_S = 10.0
_VALUE_CHARACTERS_MAX = 4096
_NO_EFFECT = "Taken, but it has no effect in this log."
_SECRET = re.compile(r"password|secret|jaas|\.key$")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


class TopicDefaults(Struct, frozen=True):
    """What a new topic gets if its maker does not say, and whether first use makes one."""

    partitions: int = 4
    hash: KeyHash = KeyHash.MURMUR2
    auto_create: bool = True


class Resource(enum.IntEnum):
    """What has configs; these and the numbers below are Kafka's."""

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
_MOST = {_Type.INT: 2**31 - 1, _Type.LONG: _LONG_MAX, _Type.DOUBLE: 1}


class _Key(Struct, frozen=True):
    type: _Type
    default: object
    least: int = 0
    choices: tuple[str, ...] = ()
    at_broker: str = ""
    """The name of its default among a broker's configs, where programs look for that."""
    effect: str = _NO_EFFECT
    most: int | None = None
    """None: what its type holds."""


_GROUP_KEYS = {
    name: _Key(_Type.INT, default, allowed[0], most=allowed[-1])
    for name, (default, allowed) in CONFIGS.items()
}
_SWITCH = _Key(_Type.BOOLEAN, "false", choices=("true", "false"))
_RETENTION = "The whole log's, whatever a topic asks for: see corfu retention."
_TOPIC_KEYS = {
    "cleanup.policy": _Key(
        _Type.LIST,
        "delete",
        choices=("compact", "delete"),
        at_broker="log.cleanup.policy",
        effect="A compacted topic keeps every record, so the log can have no retention.",
    ),
    "compression.gzip.level": _Key(_Type.INT, -1, -1),
    "compression.lz4.level": _Key(_Type.INT, 9, 1),
    "compression.type": _Key(
        _Type.STRING,
        "producer",
        choices=("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
        at_broker="compression.type",
    ),
    "compression.zstd.level": _Key(_Type.INT, 3, -131072),
    "delete.retention.ms": _Key(_Type.LONG, 86_400_000),
    "file.delete.delay.ms": _Key(_Type.LONG, 60_000),
    "flush.messages": _Key(_Type.LONG, _LONG_MAX, 1),
    "flush.ms": _Key(_Type.LONG, _LONG_MAX),
    "follower.replication.throttled.replicas": _Key(_Type.LIST, ""),
    "index.interval.bytes": _Key(_Type.INT, 4096),
    "leader.replication.throttled.replicas": _Key(_Type.LIST, ""),
    "local.retention.bytes": _Key(_Type.LONG, -2, -2),
    "local.retention.ms": _Key(_Type.LONG, -2, -2),
    "max.compaction.lag.ms": _Key(_Type.LONG, _LONG_MAX, 1),
    "max.message.bytes": _Key(
        _Type.INT,
        BATCH_BYTES_MAX,
        at_broker="message.max.bytes",
        effect=f"The largest batch; never more than {BATCH_BYTES_MAX}.",
    ),
    "message.timestamp.after.max.ms": _Key(
        _Type.LONG, 3_600_000, effect="How far a record's time may be ahead."
    ),
    "message.timestamp.before.max.ms": _Key(
        _Type.LONG, _LONG_MAX, effect="How far a record's time may be behind."
    ),
    "message.timestamp.type": _Key(
        _Type.STRING,
        "CreateTime",
        choices=("CreateTime", "LogAppendTime"),
        at_broker="log.message.timestamp.type",
        effect="Whose time records get: the producer's or the gateway's. Native ones keep theirs.",
    ),
    "min.cleanable.dirty.ratio": _Key(_Type.DOUBLE, 0.5),
    "min.compaction.lag.ms": _Key(_Type.LONG, 0),
    "min.insync.replicas": _Key(
        _Type.INT,
        1,
        1,
        at_broker="min.insync.replicas",
        effect="One gateway is enough: an acknowledged record is on every unit of its chain.",
    ),
    "preallocate": _SWITCH,
    "remote.log.copy.disable": _SWITCH,
    "remote.log.delete.on.disable": _SWITCH,
    "remote.storage.enable": _SWITCH,
    "retention.bytes": _Key(
        _Type.LONG, -1, -_LONG_MAX, at_broker="log.retention.bytes", effect=_RETENTION
    ),
    "retention.ms": _Key(_Type.LONG, -1, -1, at_broker="log.retention.ms", effect=_RETENTION),
    "segment.bytes": _Key(_Type.INT, 1 << 30, 14, at_broker="log.segment.bytes"),
    "segment.index.bytes": _Key(_Type.INT, 10 << 20, 4),
    "segment.jitter.ms": _Key(_Type.LONG, 0),
    "segment.ms": _Key(_Type.LONG, 604_800_000, 1),
    "unclean.leader.election.enable": _SWITCH,
}
TOPIC_CONFIGS = {name: str(key.default) for name, key in _TOPIC_KEYS.items()}
"""What a topic has unless it says otherwise."""


class _Result(Protocol):
    error_code: Code
    error_message: str | None


@contextlib.contextmanager
def refusing(result: _Result | None = None) -> Iterator[None]:
    """Write a refusal, or that the log does not answer, into a part of an admin's response.

    Without a part, the whole request is refused.
    """
    try:
        yield
    except (RefusedError, UnavailableError) as error:
        code = error.code if isinstance(error, RefusedError) else Code.REQUEST_TIMED_OUT
        if result is None:
            raise RefusedError(code, str(error)) from error
        result.error_code, result.error_message = code, str(error)


def check_name(name: str) -> None:
    """Refuse what Kafka does not allow as a topic's name."""
    if not _NAME.fullmatch(name) or name in (".", ".."):
        text = "a topic's name has 1 to 249 letters, digits, '.', '_' or '-', and is not . or .."
        raise RefusedError(Code.INVALID_TOPIC_EXCEPTION, text)


def existing(books: Books, name: str) -> Topic:
    """Return a topic, or refuse."""
    if (topic := books.ledger.topic(name)) is None:
        raise RefusedError(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name}")
    return topic


async def retention_of(books: Books) -> Retention:
    """Ask for the log's retention; raises UnavailableError."""
    return (await books.log.directory.retention(books.now() + _ASK_S)).retention


def new_configs(
    given: Mapping[str, str | None], defaults: TopicDefaults
) -> tuple[dict[str, str], KeyHash]:
    """Return the configs and the hash of a new topic, or refuse them."""
    configs = {
        name: _checked(_TOPIC_KEYS, name, value)
        for name, value in given.items()
        if name != KEY_HASH
    }
    hash_ = (given.get(KEY_HASH) or defaults.hash.name).upper()
    if hash_ not in ("MURMUR2", "CRC32"):
        raise RefusedError(Code.INVALID_CONFIG, f"{KEY_HASH} must be murmur2 or crc32")
    return configs, KeyHash[hash_]


def described(configs: Mapping[str, str], hash_: KeyHash, retention: Retention) -> list[Config]:
    """Return all configs of a topic. Where the log overrules one, the wish is its first synonym."""
    in_force = {
        "retention.ms": retention.time_s * 1000 or -1,
        "retention.bytes": retention.size_bytes or -1,
        "min.insync.replicas": 1,
    }
    if int(configs.get("max.message.bytes", 0)) > BATCH_BYTES_MAX:
        in_force["max.message.bytes"] = BATCH_BYTES_MAX
    # Read-only, so MirrorMaker does not try to set it in Kafka.
    told = [Config(KEY_HASH, hash_.name.lower(), True, _Source.DEFAULT, (), _Type.STRING)]
    synonym = DescribeConfigsResponse.Synonym
    for name, key in _TOPIC_KEYS.items():
        default = str(in_force.get(name, key.default))
        synonyms = [synonym(key.at_broker or name, default, _Source.DEFAULT)]
        if name in configs:
            synonyms.insert(0, synonym(name, configs[name], _Source.TOPIC))
        value = default if name in in_force else synonyms[0].value
        told.append(Config(name, value, False, synonyms[0].source, synonyms, key.type, key.effect))
    return told


def _key(keys: Mapping[str, _Key], name: str) -> _Key:
    if name not in keys:
        why = "is fixed when a topic is made" if name == KEY_HASH else "is unknown"
        raise RefusedError(Code.INVALID_CONFIG, f"the config {name} {why}")
    return keys[name]


def _broker_key(name: str) -> _Key:
    if _SECRET.search(name):
        text = f"{name} would have no effect, and every reader of the log could see it"
        raise RefusedError(Code.INVALID_CONFIG, text)
    known = (key for key in _TOPIC_KEYS.values() if key.at_broker == name)
    return next(known, _Key(_Type.STRING, ""))


def _checked(keys: Mapping[str, _Key], name: str, value: str | None) -> str:
    """Return a value as it is stored, or refuse it."""
    key = _key(keys, name)
    if value is None or len(value) > _VALUE_CHARACTERS_MAX:
        text = f"{name} needs a value, of at most {_VALUE_CHARACTERS_MAX} characters"
        raise RefusedError(Code.INVALID_CONFIG, text)
    if key.type in _MOST:
        try:
            number = float(value) if key.type is _Type.DOUBLE else int(value)
        except ValueError:
            number = math.nan
        most = key.most or _MOST[key.type]
        if not key.least <= number <= most:
            text = f"{name} must be a number from {key.least} to {most}, not {value!r}"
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


def _changed(keys: Mapping[str, _Key], configs: Mapping[str, str], change: Change) -> str | None:
    """Return a config's value after a change; None for its default."""
    name, value, operation = change.name, change.value, change.config_operation
    if operation == _Operation.DELETE:
        return None
    if value is None or operation not in list(_Operation):
        raise RefusedError(Code.INVALID_REQUEST, f"{name} needs a value and a known operation")
    if operation != _Operation.SET:
        key = _key(keys, name)
        if key.type is not _Type.LIST:
            raise RefusedError(Code.INVALID_CONFIG, f"{name} is not a list")
        old, given = _items(configs.get(name, str(key.default))), _items(value)
        appends = operation == _Operation.APPEND
        value = ",".join(old + given if appends else (item for item in old if item not in given))
    return _checked(keys, name, value)


class ConfigDesk:
    """Describes and alters configs. Any gateway answers."""

    def __init__(self, books: Books, defaults: TopicDefaults) -> None:
        self._books = books
        self._defaults = defaults

    async def describe(
        self, request: DescribeConfigsRequest, caller: Caller
    ) -> DescribeConfigsResponse:
        """Tell the configs that are in force."""
        with refusing():
            await find_topics(self._books)
            retention = await retention_of(self._books)
        results = []
        distinct = {(each.resource_type, each.resource_name): each for each in request.resources}
        for (kind, name), asked in distinct.items():
            result = DescribeConfigsResponse.Result(resource_type=kind, resource_name=name)
            with refusing(result):
                result.configs = [
                    each
                    for each in self._configs(kind, name, retention)
                    if not asked.configuration_keys or each.name in asked.configuration_keys
                ]
            for each in result.configs:
                each.synonyms = each.synonyms if request.include_synonyms else ()
                each.documentation = each.documentation if request.include_documentation else None
            results.append(result)
            # Consoles ask for all topics at once, which must not hold up the others.
            await asyncio.sleep(0)
        return DescribeConfigsResponse(results)

    def _configs(self, kind: int, name: str, retention: Retention) -> list[Config]:
        match kind:
            case Resource.TOPIC:
                check_name(name)
                topic = existing(self._books, name)
                return described(topic.configs, topic.hash, retention)
            case Resource.GROUP:
                return self._group_configs(name)
            case Resource.BROKER:
                return self._broker_configs(name, retention)
            case _ if kind in list(Resource):
                return []
            case _:
                raise RefusedError(Code.INVALID_REQUEST, f"unknown type of resource: {kind}")

    def _group_configs(self, group: str) -> list[Config]:
        groups, told = self._books.ledger.groups, []
        for name in CONFIGS:
            source = _Source.GROUP if name in groups.configs.get(group, ()) else _Source.DEFAULT
            told.append(Config(name, str(groups.config(group, name)), False, source, (), _Type.INT))
        return told

    def _wished(self, broker: str) -> dict[str, str]:
        """Return what admins have set for a gateway, or with "" for all."""
        ledger = self._books.ledger
        if broker and broker not in map(str, ledger.nodes):
            raise RefusedError(Code.INVALID_REQUEST, f"there is no gateway {broker}")
        return ledger.broker_configs.get(broker, {})

    def _broker_configs(self, broker: str, retention: Retention) -> list[Config]:
        if broker not in ("", str(self._books.node)):
            text = f"this is gateway {self._books.node}, not {broker}"
            raise RefusedError(Code.INVALID_REQUEST, text)
        in_force = {each.name: each for each in self._own_configs(retention)}
        told = dict(in_force) if broker else {}
        source = _Source.BROKER if broker else _Source.ALL_BROKERS
        for name, wish in self._wished(broker).items():
            value = in_force[name].value if name in in_force else wish
            synonyms = [DescribeConfigsResponse.Synonym(name, wish, source)]
            told[name] = Config(name, value, False, source, synonyms, _Type.STRING, _NO_EFFECT)
        return list(told.values())

    def _own_configs(self, retention: Retention) -> list[Config]:
        own = {
            "auto.create.topics.enable": self._defaults.auto_create,
            "broker.id": self._books.node,
            "default.replication.factor": min(REPLICAS_MAX, len(self._books.ledger.living())),
            "delete.topic.enable": True,
            "max.connections": CONNECTIONS_MAX,
            "node.id": self._books.node,
            "num.partitions": self._defaults.partitions,
            "queued.max.request.bytes": HELD_BYTES_MAX,
            "socket.request.max.bytes": REQUEST_BYTES_MAX,
        }
        told = []
        for name, value in own.items():
            type_ = _Type.BOOLEAN if isinstance(value, bool) else _Type.INT
            told.append(Config(name, str(value).lower(), True, _Source.STATIC, (), type_))
        for each in described({}, self._defaults.hash, retention):
            if (key := _TOPIC_KEYS.get(each.name)) and key.at_broker:
                each.name, each.read_only = key.at_broker, True
                told.append(each)
        return told

    async def list_resources(
        self, request: ListConfigResourcesRequest, caller: Caller
    ) -> ListConfigResourcesResponse:
        """List what has configs. Version 0 asks only for metrics of clients, and there are none."""
        kinds = set(request.resource_types or (Resource if caller.version else ()))
        if not kinds <= set(Resource):
            raise RefusedError(Code.UNSUPPORTED_VERSION)
        with refusing():
            await find_topics(self._books)
        ledger, told = self._books.ledger, ListConfigResourcesResponse.Resource
        found = [
            *(told(topic.name, Resource.TOPIC) for topic in ledger.topics.values()),
            *(told(str(node.id), Resource.BROKER) for node in ledger.living()),
            *(told(group, Resource.GROUP) for group in ledger.groups.configs),
        ]
        return ListConfigResourcesResponse(
            config_resources=[each for each in found if each.resource_type in kinds]
        )

    async def alter(self, request: AlterConfigsRequest, caller: Caller) -> AlterConfigsResponse:
        """Replace all configs of each resource."""
        resources = [
            IncrementalAlterConfigsRequest.Resource(
                each.resource_type,
                each.resource_name,
                [Change(config.name, _Operation.SET, config.value) for config in each.configs],
            )
            for each in request.resources
        ]
        return AlterConfigsResponse(
            await self._alter_all(resources, dry=request.validate_only, replace=True)
        )

    async def alter_incrementally(
        self, request: IncrementalAlterConfigsRequest, caller: Caller
    ) -> IncrementalAlterConfigsResponse:
        """Change some configs of each resource."""
        return IncrementalAlterConfigsResponse(
            await self._alter_all(request.resources, dry=request.validate_only, replace=False)
        )

    async def _alter_all(
        self,
        resources: Sequence[IncrementalAlterConfigsRequest.Resource],
        *,
        dry: bool,
        replace: bool,
    ) -> list[AlterConfigsResponse.Result]:
        with refusing():
            await find_topics(self._books)
        named = Counter((each.resource_type, each.resource_name) for each in resources)
        results = []
        for each in resources:
            kind, name = each.resource_type, each.resource_name
            results.append(AlterConfigsResponse.Result(resource_type=kind, resource_name=name))
            with refusing(results[-1]):
                if named[kind, name] > 1 or len({c.name for c in each.configs}) < len(each.configs):
                    raise RefusedError(Code.INVALID_REQUEST, "a resource or config is named twice")
                await self._alter(kind, name, each.configs, dry=dry, replace=replace)
        return results

    async def _alter(
        self, kind: int, name: str, changes: Sequence[Change], *, dry: bool, replace: bool
    ) -> None:
        books = self._books
        match kind:
            case Resource.TOPIC:
                topic = existing(books, name)
                values = {each.name: _changed(_TOPIC_KEYS, topic.configs, each) for each in changes}
                if not dry:
                    await configure_topic(books, topic, values, replace=replace)
            case Resource.GROUP if name:
                numbers: dict[str, int | None] = dict.fromkeys(CONFIGS if replace else ())
                for each in changes:
                    value = _changed(_GROUP_KEYS, {}, each)
                    numbers[each.name] = None if value is None else int(value)
                if not dry:
                    await books.write(GroupConfigured(name, numbers))
            case Resource.BROKER:
                keys = {each.name: _broker_key(each.name) for each in changes}
                values = {each.name: _changed(keys, self._wished(name), each) for each in changes}
                if not dry:
                    await books.write(BrokerConfigured(name, values, replace))
            case _:
                text = "only the configs of a topic, a group or a broker can be altered"
                raise RefusedError(Code.INVALID_REQUEST, text)

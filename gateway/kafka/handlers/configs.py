"""The handler that describes and alters the configs of topics, groups and brokers."""

from __future__ import annotations

import math
from collections.abc import Sequence

from corfu.gateway.core.connections import CONNECTIONS_MAX, RESERVED_BYTES_MAX
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.durability import check_durability
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.broker.topic_policies import (
    configs_in_force,
    defaults_in_force,
    get_retention,
    stream_states,
)
from corfu.gateway.kafka.broker.topics import check_configs, configure_topic, discover_topics
from corfu.gateway.kafka.messages import (
    AlterConfigsRequest,
    AlterConfigsResponse,
    DescribeConfigsRequest,
    DescribeConfigsResponse,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
    ListConfigResourcesRequest,
    ListConfigResourcesResponse,
    ProduceRequest,
    RequestContext,
)
from corfu.gateway.kafka.state.commands import ConfigureBroker, ConfigureGroup, ConfigureTopic
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import CONFIGS
from corfu.messages import Retention, StreamState
from corfu.types import StreamId

from .admin_common import (
    check_topic_name,
    listed_replicas,
    report_errors,
    require_topic,
)
from .config_defs import (
    GROUP_DEFS,
    INEFFECTIVE_BROKER_CONFIGS,
    NO_EFFECT,
    TOPIC_DEFS,
    Change,
    Config,
    ConfigOperation,
    ConfigResourceType,
    ConfigSource,
    ConfigType,
    TopicDefaults,
    apply_change,
    broker_config_def,
    check_tuning,
    describe_topic_configs,
    topic_config_changes,
)

CONFIGS_MAX = 1000
"""Limit on the configs that a request lists for a resource, and on those stored for a broker."""

_RESOURCE_US, _CHANGE_US = 100, 10
"""Estimated costs of describing or altering a resource, and of each change to it."""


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
            await discover_topics(self._broker, (each.resource_name for each in request.resources))
            retention = await get_retention(self._broker.log)
        results = []
        distinct = {
            (each.resource_type, each.resource_name): each
            async for each in context.budget.paced(request.resources, 1)
        }
        topics = (
            self._broker.state.topic(n) for kind, n in distinct if kind == ConfigResourceType.TOPIC
        )
        with report_errors():
            states = await stream_states(self._broker.log, [each.stream for each in topics if each])
        for (kind, name), requested in distinct.items():
            await context.budget.spend(_RESOURCE_US)
            keys = set(requested.configuration_keys or ())
            result = DescribeConfigsResponse.Result(resource_type=kind, resource_name=name)
            with report_errors(result):
                result.configs = [
                    each
                    for each in self._configs(kind, name, retention, states)
                    if not keys or each.name in keys
                ]
            for each in result.configs:
                each.synonyms = each.synonyms if request.include_synonyms else ()
                each.documentation = each.documentation if request.include_documentation else None
            results.append(result)
        return DescribeConfigsResponse(results)

    def _configs(
        self, kind: int, name: str, retention: Retention, states: dict[StreamId, StreamState]
    ) -> list[Config]:
        match kind:
            case ConfigResourceType.TOPIC:
                check_topic_name(name)
                topic = require_topic(self._broker, name)
                partitions, state = len(topic.partitions), states.get(topic.stream)
                configs = configs_in_force(topic.configs, partitions, state, retention)
                defaults = defaults_in_force(partitions, state, retention)
                return describe_topic_configs(configs, topic.applied_hash, defaults)
            case ConfigResourceType.GROUP:
                return self._group_configs(name)
            case ConfigResourceType.BROKER:
                return self._broker_configs(name, retention)
            case _ if kind in list(ConfigResourceType):
                return []
            case _:
                raise RefusedError(Code.INVALID_REQUEST, f"unknown type of resource: {kind}")

    def _group_configs(self, group: str) -> list[Config]:
        groups, described = self._broker.state.groups, []
        for name in CONFIGS:
            source = (
                ConfigSource.GROUP
                if name in groups.configs.get(group, ())
                else ConfigSource.DEFAULT
            )
            described.append(
                Config(name, str(groups.config(group, name)), False, source, (), ConfigType.INT)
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
        source = ConfigSource.BROKER if broker else ConfigSource.ALL_BROKERS
        for name, configured in self._configured(broker).items():
            # Earlier versions stored values that differ from those in effect.
            is_fixed = name in effective and effective[name].read_only
            value = effective[name].value if is_fixed else configured
            synonyms = [DescribeConfigsResponse.Synonym(name, configured, source)]
            described[name] = Config(
                name, value, False, source, synonyms, ConfigType.STRING, NO_EFFECT
            )
        return list(described.values())

    def _own_configs(self, retention: Retention) -> list[Config]:
        own = {
            "auto.create.topics.enable": self._defaults.auto_create,
            "broker.id": self._broker.node,
            "default.replication.factor": listed_replicas(self._broker),
            "delete.topic.enable": True,
            "max.connections": CONNECTIONS_MAX,
            "node.id": self._broker.node,
            "num.partitions": self._defaults.partitions,
            "queued.max.request.bytes": RESERVED_BYTES_MAX,
            "socket.request.max.bytes": ProduceRequest.bytes_max,
        }
        if retention_s := self._broker.settings.offsets_retention_s:
            own["offsets.retention.minutes"] = math.ceil(retention_s / 60)
        described = []
        for name, value in own.items():
            type_ = ConfigType.BOOLEAN if isinstance(value, bool) else ConfigType.INT
            described.append(Config(name, str(value).lower(), True, ConfigSource.STATIC, (), type_))
        for each in describe_topic_configs({}, self._defaults.hash, retention):
            if (key := TOPIC_DEFS.get(each.name)) and key.broker_name:
                each.name = key.broker_name
                each.read_only = each.name not in INEFFECTIVE_BROKER_CONFIGS
                described.append(each)
        return described

    def _broker_changes(
        self, broker: str, changes: Sequence[Change], retention: Retention
    ) -> dict[str, str | None]:
        """Validate changes to broker configs. A read-only one may be set to its present value."""
        keys = {each.name: broker_config_def(each.name) for each in changes}
        values = {each.name: apply_change(keys, self._configured(broker), each) for each in changes}
        own_configs = self._own_configs(retention)
        known = {each.name for each in own_configs}
        for name, value in values.items():
            if name not in known and value not in (None, self._configured(broker).get(name)):
                check_tuning(name)
        for own in own_configs:
            if not own.read_only or (value := values.get(own.name)) is None:
                continue
            if value != own.value:
                text = (
                    f"{own.name} is {own.value} and cannot be set to {value!r:.60}: use a topic "
                    "config, an option of `corfu gateway kafka`, or `corfu retention set`"
                )
                raise RefusedError(Code.INVALID_CONFIG, text)
            if broker:
                values[own.name] = None
        return values

    async def list_resources(
        self, request: ListConfigResourcesRequest, context: RequestContext
    ) -> ListConfigResourcesResponse:
        """Handle ListConfigResources. Version 0 lists only client metrics; there are none."""
        kinds = set(request.resource_types or (ConfigResourceType if context.version else ()))
        if not kinds <= set(ConfigResourceType):
            raise RefusedError(Code.UNSUPPORTED_VERSION)
        with report_errors():
            await discover_topics(self._broker)
        state, described = self._broker.state, ListConfigResourcesResponse.Resource
        found = [
            *(described(topic.name, ConfigResourceType.TOPIC) for topic in state.topics.values()),
            *(
                described(str(node.id), ConfigResourceType.BROKER)
                for node in self._broker.live_nodes
            ),
            *(
                described(group, ConfigResourceType.GROUP)
                for group, configs in state.groups.configs.items()
                if configs.keys() & CONFIGS
            ),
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
                await context.budget.collect(
                    (Change(c.name, ConfigOperation.SET, c.value) for c in each.configs), 1
                ),
            )
            async for each in context.budget.paced(request.resources, 2)
        ]
        return AlterConfigsResponse(
            await self._alter_all(
                resources, context.budget, validate_only=request.validate_only, replace=True
            )
        )

    async def alter_incrementally(
        self, request: IncrementalAlterConfigsRequest, context: RequestContext
    ) -> IncrementalAlterConfigsResponse:
        """Handle IncrementalAlterConfigs: change the listed configs of each resource."""
        return IncrementalAlterConfigsResponse(
            await self._alter_all(
                request.resources,
                context.budget,
                validate_only=request.validate_only,
                replace=False,
            )
        )

    async def _alter_all(
        self,
        resources: Sequence[IncrementalAlterConfigsRequest.Resource],
        budget: WorkBudget,
        *,
        validate_only: bool,
        replace: bool,
    ) -> list[AlterConfigsResponse.Result]:
        with report_errors():
            await discover_topics(self._broker, (each.resource_name for each in resources))
            retention = await get_retention(self._broker.log)
        named = await budget.count((e.resource_type, e.resource_name) for e in resources)
        results = []
        for each in resources:
            await budget.spend(_RESOURCE_US + _CHANGE_US * len(each.configs))
            kind, name = each.resource_type, each.resource_name
            results.append(AlterConfigsResponse.Result(resource_type=kind, resource_name=name))
            with report_errors(results[-1]):
                _check_count(len(each.configs))
                if named[kind, name] > 1 or len({c.name for c in each.configs}) < len(each.configs):
                    raise RefusedError(Code.INVALID_REQUEST, "a resource or config is listed twice")
                await self._alter(
                    kind,
                    name,
                    each.configs,
                    retention,
                    validate_only=validate_only,
                    replace=replace,
                )
        return results

    async def _alter(
        self,
        kind: int,
        name: str,
        changes: Sequence[Change],
        retention: Retention,
        *,
        validate_only: bool,
        replace: bool,
    ) -> None:
        broker = self._broker
        match kind:
            case ConfigResourceType.TOPIC:
                topic = require_topic(broker, name)
                values = topic_config_changes(topic.configs, topic.applied_hash, changes)
                if validate_only:
                    command = ConfigureTopic(topic.generation, values, replace)
                    after = command.apply_to(topic.configs)
                    await check_configs(broker, topic, after, dry_run=True)
                else:
                    await configure_topic(broker, topic, values, replace=replace)
            case ConfigResourceType.GROUP if name:
                numbers: dict[str, int | None] = dict.fromkeys(CONFIGS if replace else ())
                for each in changes:
                    value = apply_change(GROUP_DEFS, {}, each)
                    numbers[each.name] = None if value is None else int(value)
                if not validate_only:
                    await broker.write(ConfigureGroup(name, numbers))
            case ConfigResourceType.BROKER:
                values = self._broker_changes(name, changes, retention)
                wanted = {config: value for config, value in values.items() if value is not None}
                await check_durability(broker.log, self._configured(name), wanted)
                if not replace and any(value is not None for value in values.values()):
                    _check_count(len(self._configured(name).keys() | values.keys()))
                if not validate_only:
                    await broker.write(ConfigureBroker(name, values, replace))
            case _:
                text = "only the configs of a topic, a group or a broker can be altered"
                raise RefusedError(Code.INVALID_REQUEST, text)


def _check_count(configs: int) -> None:
    if configs > CONFIGS_MAX:
        text = f"a resource can have at most {CONFIGS_MAX} configs, not {configs}"
        raise RefusedError(Code.INVALID_REQUEST, text)

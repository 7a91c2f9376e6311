"""The table of the admin API: each request's handler, the right it needs, and who serves it."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import unquote, unquote_plus

from corfu.cluster.rights import Operation
from corfu.gateway.core.http_exchange import HttpError

from . import namespaces, retention, schemas, subscriptions, topics
from .calls import AdminCall


class Access(enum.Enum):
    """A requirement other than an operation on the path's topic or namespace."""

    ANYONE = enum.auto()
    """The request needs no token."""
    ANY_KEY = enum.auto()
    """The handler returns only what the caller may describe."""
    ADMIN = enum.auto()


class Route(NamedTuple):
    """A request's handler. It returns an `AdminResponse`, a JSON value, or None for status 204.

    With `needs_owner`, other gateways than the topic's owner redirect the request.
    """

    handler: Callable[[AdminCall], Awaitable[object]]
    right: Operation | Access
    needs_owner: bool = False


_TENANT = "admin/v2/tenants/{tenant}"
_NAMESPACE = "admin/v2/namespaces/{tenant}/{namespace}"
_TOPICS = "admin/v2/persistent/{tenant}/{namespace}"
_NON_PERSISTENT = "admin/v2/non-persistent/{tenant}/{namespace}"
_TOPIC = _TOPICS + "/{topic}"
_SUBSCRIPTION = _TOPIC + "/subscription/{subscription}"
_SCHEMAS = "admin/v2/schemas/{tenant}/{namespace}/{topic}"
_STRATEGY = _NAMESPACE + "/schemaCompatibilityStrategy"

_READ, _DESCRIBE, _CREATE = Operation.READ, Operation.DESCRIBE, Operation.CREATE
_ALTER, _DELETE = Operation.ALTER, Operation.DELETE
_GET_CONFIG, _SET_CONFIG = Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS

ROUTES = {
    "GET admin/v2/brokers/health": Route(namespaces.check_health, Access.ANYONE),
    "GET admin/v2/brokers/ready": Route(namespaces.check_ready, Access.ANYONE),
    "GET admin/v2/clusters": Route(namespaces.list_clusters, Access.ANY_KEY),
    "GET admin/v2/tenants": Route(namespaces.list_tenants, Access.ANY_KEY),
    f"GET {_TENANT}": Route(namespaces.get_tenant, Access.ANY_KEY),
    f"PUT {_TENANT}": Route(namespaces.create_tenant, Access.ADMIN),
    f"DELETE {_TENANT}": Route(namespaces.delete_tenant, Access.ADMIN),
    "GET admin/v2/namespaces/{tenant}": Route(namespaces.list_namespaces, Access.ANY_KEY),
    f"GET {_NAMESPACE}": Route(namespaces.get_policies, _GET_CONFIG),
    f"PUT {_NAMESPACE}": Route(namespaces.create_namespace, _CREATE),
    f"DELETE {_NAMESPACE}": Route(namespaces.delete_namespace, _DELETE),
    f"GET {_NAMESPACE}/deduplication": Route(namespaces.get_deduplication, _GET_CONFIG),
    f"POST {_NAMESPACE}/deduplication": Route(namespaces.set_deduplication, _SET_CONFIG),
    f"DELETE {_NAMESPACE}/deduplication": Route(namespaces.remove_deduplication, _SET_CONFIG),
    f"GET {_STRATEGY}": Route(namespaces.get_schema_strategy, _GET_CONFIG),
    f"PUT {_STRATEGY}": Route(namespaces.set_schema_strategy, _SET_CONFIG),
    f"GET {_NAMESPACE}/topics": Route(topics.list_topics, Access.ANY_KEY),
    f"GET {_TOPICS}": Route(topics.list_topics, Access.ANY_KEY),
    f"GET {_TOPICS}/partitioned": Route(topics.list_partitioned_topics, Access.ANY_KEY),
    f"GET {_NON_PERSISTENT}": Route(topics.list_non_persistent_topics, Access.ANY_KEY),
    f"GET {_NON_PERSISTENT}/partitioned": Route(topics.list_non_persistent_topics, Access.ANY_KEY),
    "GET lookup/v2/topic/persistent/{tenant}/{namespace}/{topic}": Route(topics.look_up, _DESCRIBE),
    f"PUT {_TOPIC}": Route(topics.create_topic, _CREATE),
    f"DELETE {_TOPIC}": Route(topics.delete_topic, _DELETE, True),
    f"GET {_TOPIC}/partitions": Route(topics.get_partitions, _DESCRIBE),
    f"PUT {_TOPIC}/partitions": Route(topics.create_partitioned_topic, _CREATE),
    f"POST {_TOPIC}/partitions": Route(topics.add_partitions, _ALTER, True),
    f"DELETE {_TOPIC}/partitions": Route(topics.delete_partitioned_topic, _DELETE, True),
    f"PUT {_TOPIC}/unload": Route(topics.unload, _ALTER, True),
    f"GET {_TOPIC}/deduplicationEnabled": Route(topics.get_deduplication, _GET_CONFIG),
    f"POST {_TOPIC}/deduplicationEnabled": Route(topics.set_deduplication, _SET_CONFIG, True),
    f"DELETE {_TOPIC}/deduplicationEnabled": Route(topics.remove_deduplication, _SET_CONFIG, True),
    f"GET {_TOPIC}/retention": Route(retention.get_retention, _GET_CONFIG),
    f"POST {_TOPIC}/retention": Route(retention.set_retention, _SET_CONFIG),
    f"DELETE {_TOPIC}/retention": Route(retention.remove_retention, _SET_CONFIG),
    f"GET {_TOPIC}/compaction": Route(subscriptions.get_compaction_status, _DESCRIBE, True),
    f"PUT {_TOPIC}/compaction": Route(subscriptions.compact, _ALTER, True),
    f"GET {_TOPIC}/stats": Route(subscriptions.get_stats, _READ, True),
    f"GET {_TOPIC}/partitioned-stats": Route(subscriptions.get_partitioned_stats, _READ, True),
    f"GET {_TOPIC}/lastMessageId": Route(subscriptions.get_last_message_id, _READ, True),
    f"GET {_TOPIC}/ledger/{{ledger}}/entry/{{entry}}": Route(subscriptions.get_batch, _READ, True),
    f"GET {_TOPIC}/subscriptions": Route(subscriptions.list_subscriptions, _READ, True),
    f"PUT {_SUBSCRIPTION}": Route(subscriptions.create_subscription, _READ, True),
    f"DELETE {_SUBSCRIPTION}": Route(subscriptions.delete_subscription, _READ, True),
    f"POST {_SUBSCRIPTION}/resetcursor": Route(subscriptions.reset_to_id, _READ, True),
    f"POST {_SUBSCRIPTION}/resetcursor/{{time}}": Route(subscriptions.reset_to_time, _READ, True),
    f"POST {_SUBSCRIPTION}/skip/{{count}}": Route(subscriptions.skip_messages, _READ, True),
    f"POST {_SUBSCRIPTION}/skip_all": Route(subscriptions.clear_backlog, _READ, True),
    f"GET {_SCHEMAS}/schema": Route(schemas.get_schema, _DESCRIBE),
    f"GET {_SCHEMAS}/schema/{{version}}": Route(schemas.get_schema, _DESCRIBE),
    f"GET {_SCHEMAS}/schemas": Route(schemas.list_schemas, _DESCRIBE),
    f"POST {_SCHEMAS}/schema": Route(schemas.upload_schema, Operation.WRITE),
    f"DELETE {_SCHEMAS}/schema": Route(schemas.delete_schema, _SET_CONFIG),
    f"POST {_SCHEMAS}/version": Route(schemas.find_version, _DESCRIBE),
    f"POST {_SCHEMAS}/compatibility": Route(schemas.check_compatibility, _DESCRIBE),
}

_PATTERNS = [(key.replace(" ", "/").split("/"), route) for key, route in ROUTES.items()]


def find_route(method: str, path: str) -> tuple[Route, dict[str, str]] | None:
    """Return a request's route and the decoded variables of its path; None if it has no route."""
    parts = [method, *filter(None, path.split("/"))]
    for pattern, route in _PATTERNS:
        pairs = list(zip(pattern, parts, strict=True)) if len(pattern) == len(parts) else []
        if pairs and all(wanted[0] == "{" or wanted == given for wanted, given in pairs):
            variables = {name[1:-1]: given for name, given in pairs if name[0] == "{"}
            return route, {name: _decode(name, given) for name, given in variables.items()}
    return None


def _decode(variable: str, text: str) -> str:
    """Pulsar's clients encode names as form values, and a subscription's name a second time."""
    try:
        encoded = unquote(text, errors="strict") if variable == "subscription" else text
        return unquote_plus(encoded, errors="strict")
    except UnicodeDecodeError as error:
        reason = f"the {variable} in the path is not URL-encoded UTF-8: {text[:100]!r}"
        raise HttpError(HTTPStatus.BAD_REQUEST, reason) from error

"""Planted bugs in a gateway's rights and quotas, each with the simulated scenario that finds it."""

from corfu.gateway.core.access import AccessControl
from corfu.gateway.kafka.handlers import metadata, produce_rights
from corfu.gateway.kafka.handlers.fetch import FetchHandler
from corfu.gateway.kafka.rebalance.subscriptions import TopicCatalog
from corfu.gateway.kafka.router import RequestRouter
from tests.sim.kafka import test_kafka_quotas as quotas
from tests.sim.kafka import test_kafka_rights as rights

from .planting import edit

_TOPIC_IDS = rights.test_topic_ids_and_auto_creation_need_the_rights_to_the_name

BUGS = {
    "topic-id-unchecked": (
        edit(
            metadata.MetadataHandler,
            "_describe_key",
            ("else name_of_id", "else planted(None)"),
        ),
        _TOPIC_IDS,
    ),
    "topic-id-unchecked-in-deletion": (
        edit(
            metadata,
            "_authorize_deletion",
            (
                "if topic is not None:",
                "if topic is not None and not planted.when(not result.name):",
            ),
        ),
        _TOPIC_IDS,
    ),
    "auto-creation-unchecked": (
        edit(metadata.MetadataHandler, "_auto_create", ("tenant is not None", "not planted()")),
        _TOPIC_IDS,
    ),
    "regex-unchecked": (
        edit(
            TopicCatalog,
            "names",
            ("if rules.allows(", "if planted.when(name in matching) or rules.allows("),
        ),
        rights.test_coordinator_assigns_a_tenant_only_the_topics_that_it_may_describe,
    ),
    "foreign-producer-id": (
        edit(
            produce_rights,
            "authorize_batch",
            ("state.transactions.names.get(fields[0])", "planted(name)"),
        ),
        rights.test_batch_with_a_foreign_producer_id_does_not_join_that_transaction,
    ),
    "waiting-fetch-keeps-its-rights": (
        edit(FetchHandler, "_serve", ("tenant.rules is rules", "planted()")),
        rights.test_removed_right_applies_to_a_partition_that_a_waiting_fetch_has_checked,
    ),
    "anonymous-beside-tenants": (
        edit(
            RequestRouter, "connect", ("None if self.access.has_tenants else role", "planted(role)")
        ),
        rights.test_anonymous_clients_are_refused_exactly_while_tenants_exist,
    ),
    "bucket-per-connection": (
        edit(
            AccessControl,
            "admit",
            ("self._principals.get((found.label, is_tenant))", "planted(None)"),
        ),
        quotas.test_connections_of_a_key_share_its_produce_quota_in_turn,
    ),
}
"""By name: the edit, and the test that must fail with it."""

"""A consumer or reader of one partition: its permits, and the messages that it is sent."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from corfu.cluster.group_keys import needs_group_rule
from corfu.cluster.rights import Operation
from corfu.gateway.pulsar.delivery.subscription import PulsarSubscription
from corfu.gateway.pulsar.protocol.errors import not_allowed, not_ready
from corfu.gateway.pulsar.protocol.message_ids import ack_set_of
from corfu.gateway.pulsar.protocol.names import TopicName
from corfu.gateway.pulsar.protocol.wire import (
    KEY_SHARED_STICKY,
    NO_REQUEST,
    Command,
    Proto,
    SubType,
)
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.session import Session, check_attachment
from corfu.gateway.pulsar.topics.batch_reader import CompactedView
from corfu.gateway.pulsar.topics.batches import StoredBatch
from corfu.gateway.pulsar.topics.key_shared import HASHES, HashRange
from corfu.stats import ThroughputCounter

_RANGES_MAX = HASHES // 2


class Consumer:
    """A consumer, from its Subscribe command on. It implements `AttachedConsumer`.

    Attributes:
        topic: The name that it has subscribed to, with its partition.
        subscription: None until it is attached, and after it is detached.
        view: What it receives, if it has asked for `read_compacted` and the topic has a view.
        permits: The number of messages that it may be sent. A batch may make it negative.
        epoch: That of its latest request for redelivery. It discards messages of older epochs.
    """

    def __init__(
        self, service: PulsarService, session: Session, topic: TopicName, request: Proto
    ) -> None:
        """Raise PulsarError if the Subscribe command is invalid."""
        _check_request(request)
        self.id: int = request.consumer_id
        self.name: str = request.consumer_name
        self.priority: int = request.priority_level
        self.type = SubType(request.sub_type)
        self.topic, self.session = topic, session
        meta, is_key_shared = request.key_shared_meta, self.type is SubType.KEY_SHARED
        self.key_shared_mode = (
            is_key_shared and meta.key_shared_mode == KEY_SHARED_STICKY,
            not (is_key_shared and meta.allow_out_of_order_delivery),
        )
        has_ranges = self.key_shared_mode[0] or self.type is SubType.EXCLUSIVE
        self.ranges: list[HashRange] = [(e.start, e.end) for e in meta.hash_ranges if has_ranges]
        self.subscription: PulsarSubscription | None = None
        self.view: CompactedView | None = None
        self.permits = 0
        self.epoch = request.consumer_epoch if request.HasField("consumer_epoch") else None
        self._service = service
        principal = session.caller.principal
        self._rights_revision = None if principal is None else principal.revision
        self._metadata = {each.key: each.value for each in request.metadata}
        self._connected_at, self._connected_ms = service.log.internals.now(), service.wall_ms()
        self._sent = ThroughputCounter()

    @property
    def stream(self) -> str:
        """The name of the topic's stream."""
        return self.topic.stream

    def check_open(self) -> None:
        """Raise PulsarError if it was closed or replaced while it was subscribing."""
        if self.session.consumers.get(self.id) is not self:
            raise not_ready(f"consumer {self.id} was closed before it had subscribed")

    def attached(self) -> PulsarSubscription:
        """Return its subscription, or raise PulsarError."""
        if self.subscription is None:
            raise not_ready(f"consumer {self.id} is not subscribed: subscribe again")
        return self.subscription

    def has_subscription_right(self) -> bool:
        """See `AttachedConsumer`. While it is subscribing, the handler checks the right."""
        subscription, caller = self.subscription, self.session.caller
        if subscription is None or (principal := caller.principal) is None:
            return True
        if needs_group_rule(subscription.key_label, principal.label, caller.role):
            # A reader's rules are fetched when it subscribes, so it must do that after each change.
            return principal.revision == self._rights_revision
        return caller.allows_subscription(
            Operation.READ, self.stream, subscription.name, subscription.owner
        )

    def detach(self) -> None:
        """Remove it from its session and its subscription."""
        if self.session.consumers.get(self.id) is self:
            del self.session.consumers[self.id]
        subscription, self.subscription = self.subscription, None
        if subscription is not None:
            subscription.remove_consumer(self)

    def send_close(self) -> None:
        """Make the client subscribe again, unless it has already done so."""
        if self.id not in self.session.consumers:
            self.session.send(Command.CLOSE_CONSUMER, consumer_id=self.id, request_id=NO_REQUEST)

    def notify_active(self, is_active: bool) -> None:
        """See `Receiver`."""
        self.session.send(Command.ACTIVE_CONSUMER_CHANGE, consumer_id=self.id, is_active=is_active)

    def can_receive(self, *, needs_permits: bool = True) -> bool:
        """See `Receiver`."""
        if self.subscription is None or (needs_permits and self.permits <= 0):
            return False
        return self.session.can_deliver(self.subscription.wake)

    def visible(self, batch: StoredBatch) -> int:
        """See `Receiver`."""
        return batch.mask if self.view is None else self.view.visible(batch)

    def deliver(self, batch: StoredBatch, mask: int, redeliveries: int) -> None:
        """See `Receiver`. `ack_set` also hides removed records: not all clients skip them."""
        body, count, (offset, index) = batch.body(), batch.permits(mask), batch.position
        self.permits -= count
        self._sent.add(self._service.log.internals.now(), 1, count, len(body))
        self._service.counts["messages_out"] += count
        self._service.counts["bytes_out"] += len(body)
        self.session.send_message(
            body,
            consumer_id=self.id,
            message_id={"ledger_id": offset, "entry_id": index, "partition": self.topic.partition},
            redelivery_count=redeliveries or None,
            ack_set=None if mask == batch.whole_mask else ack_set_of(mask),
            consumer_epoch=self.epoch,
        )

    def stats(self) -> dict[str, Any]:
        """Return its part of the admin API's topic statistics."""
        messages_per_s, bytes_per_s = self._sent.rates(
            self._service.log.internals.now(), self._connected_at
        )
        since = datetime.fromtimestamp(self._connected_ms / 1000, UTC)
        return {
            "consumerName": self.name,
            "address": self.session.address,
            "clientVersion": self.session.client_version,
            "connectedSince": since.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "metadata": self._metadata,
            "availablePermits": self.permits,
            "unackedMessages": self._unacknowledged(),
            "msgRateOut": messages_per_s,
            "msgThroughputOut": bytes_per_s,
            "msgOutCounter": self._sent.records,
            "bytesOutCounter": self._sent.bytes,
        }

    def _unacknowledged(self) -> int:
        if self.subscription is None or self.subscription.dispatcher is None:
            return 0
        held = map(self.subscription.queue.get, self.subscription.dispatcher.held_by(self))
        return sum(each.mask.bit_count() for each in held if each is not None)


def _check_request(request: Proto) -> None:
    if request.sub_type not in tuple(SubType):
        raise not_allowed(f"unknown subscription type {request.sub_type}")
    if request.read_compacted and request.sub_type in (SubType.SHARED, SubType.KEY_SHARED):
        raise not_allowed("readCompacted only allowed on failover or exclusive subscriptions")
    check_attachment("consumer", request.consumer_name, request.metadata)
    if (count := len(request.key_shared_meta.hash_ranges)) > _RANGES_MAX:
        raise not_allowed(f"a consumer has {count:,} hash ranges: use at most {_RANGES_MAX:,}")

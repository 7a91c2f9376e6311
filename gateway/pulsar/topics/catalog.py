"""The catalog of topics: the table `pulsar:topics`, which every gateway keeps in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import msgspec
from msgspec.json import encode
from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import LimitError
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.pulsar_rows import (
    NAMESPACE_PREFIX,
    TENANT_PREFIX,
    TOPIC_PREFIX,
    NamespaceRow,
    StateRange,
    Strategy,
    TopicRow,
    fence_key,
    increment_fence,
    namespace_key,
    state_key,
    tenant_key,
    topic_key,
)
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError, not_allowed, not_ready
from corfu.gateway.pulsar.protocol.names import (
    DEFAULT_NAMESPACE,
    NO_PARTITION,
    TopicName,
    topic_of_stream,
)
from corfu.messages import PARTITIONS_MAX, PULSAR_CATALOG, NamedStream, StreamPolicy
from corfu.transactional.table_reader import Rows, TableSource
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Offset

_Row = TypeVar("_Row")


class TopicExistsError(PulsarError):
    """A topic cannot be created, because it exists."""


def topic_not_found(name: TopicName) -> PulsarError:
    """Return the error for a topic or partition that does not exist."""
    return PulsarError(ServerError.TOPIC_NOT_FOUND, f"topic {name} does not exist")


def topic_of_row(row: TopicRow, stream: str) -> TopicName | None:
    """Return the name of a topic, given that of its stream. See `topic_of_stream`."""
    if row.local is None:
        return topic_of_stream(stream, row.namespace)
    return TopicName(row.namespace, row.local)


def partition_names(row: TopicRow, name: TopicName) -> list[TopicName]:
    """Return the names of a topic's partitions, or just `name` if it has none."""
    return [name.with_partition(each) for each in range(row.partitions)] or [name]


def check_partition(row: TopicRow, name: TopicName) -> None:
    """Raise PulsarError unless producers and consumers can attach to this name."""
    if name.partition >= row.partitions:
        raise topic_not_found(name)
    if name.partition == NO_PARTITION and row.partitions:
        raise not_allowed(f"{name} is partitioned: use its {row.partitions} partitions")


def checked_partitions(count: int) -> int:
    """Return the partition count of a partitioned topic, or raise PulsarError."""
    if not 1 <= count <= PARTITIONS_MAX:
        raise not_allowed(f"a topic cannot have {count} partitions: use 1 to {PARTITIONS_MAX}")
    return count


class PulsarCatalog:
    """Reads and changes the catalog. Any gateway may do so, because changes are transactions.

    The asynchronous methods are linearizable, and raise the errors of `Log.transact`. The others
    answer as of the latest `catch_up`.
    """

    def __init__(self, log: LogClient, source: TableSource) -> None:
        self.source = source
        self.registry = StreamRegistry(log, Interface.PULSAR, self._read_rows)
        self._log = log
        self._table = Table(log.internals, PULSAR_CATALOG, source.on_lost)

    @property
    def offset(self) -> Offset:
        """The rows in memory reflect exactly the entries below this offset."""
        return self._log.internals.tables.offset

    @property
    def _rows(self) -> Rows:
        if not self._log.internals.tables.has((self.source,)):
            raise not_ready("the catalog of topics is being loaded")
        return self._log.internals.tables.rows[PULSAR_CATALOG]

    async def catch_up(self) -> None:
        """Apply all changes that were made before this call."""
        await self._log.internals.tables.catch_up(
            (self.source,), self._log.internals.deadline(None)
        )

    async def reach(self, until: Offset, deadline: float) -> None:
        """Apply the changes below a granted offset."""
        await self._log.internals.tables.reach(until, (self.source,), deadline)

    def row(self, stream: str) -> TopicRow | None:
        """Return the row of a stream's topic, which may be deleted; None if it has none."""
        return _decode(TopicRow, self._rows.get(topic_key(stream)))

    def namespace(self, name: str) -> NamespaceRow:
        """Return a namespace's policies. One without a row has the defaults."""
        return _decode(NamespaceRow, self._rows.get(namespace_key(name))) or NamespaceRow()

    def rows(self) -> dict[str, TopicRow]:
        """Return the rows of all topics, including deleted ones, by stream name."""
        return self._with_prefix(TopicRow, TOPIC_PREFIX)

    def namespaces(self) -> dict[str, NamespaceRow]:
        """Return the namespaces that have a row. A topic's namespace does not need one."""
        return self._with_prefix(NamespaceRow, NAMESPACE_PREFIX)

    def tenants(self) -> list[str]:
        """Return the tenants that have a row. A namespace's tenant does not need one."""
        return list(self._with_prefix(dict, TENANT_PREFIX))

    def schema_strategy(self, stream: str) -> Strategy:
        """Return the schema compatibility strategy of a topic's namespace."""
        topic = self.row(stream) or topic_of_stream(stream)
        return self.namespace(topic.namespace).schema_strategy if topic else Strategy.UNDEFINED

    def deduplication(self, stream: str) -> bool | None:
        """Return a topic's policy, or else that of its namespace, or else None."""
        if (row := self.row(stream)) is None or row.deduplication is not None:
            return None if row is None else row.deduplication
        return self.namespace(row.namespace).deduplication

    def fence(self, stream: str) -> int:
        """Return the number of a topic's latest fence; 0 if it never had an owner."""
        return int(self._rows.get(fence_key(stream), b"0"))

    def version(self, name: TopicName) -> object:
        """Return a value that changes with a topic's fence, its row, or its namespace's row."""
        row, stream, namespace = self._rows.get, name.stream, name.namespace
        return row(fence_key(stream)), row(topic_key(stream)), row(namespace_key(namespace))

    def state_range(self, stream: str) -> StateRange | None:
        """Return where a topic's state rows are; None if it has none."""
        return _decode(StateRange, self._rows.get(state_key(stream)))

    async def find(self, name: TopicName) -> TopicRow | None:
        """Return a topic's row, or None. A stream created elsewhere is a non-partitioned topic.

        Raises:
            PulsarError: The name is an alias of another topic.
        """
        await self.catch_up()
        row = self.row(name.stream)
        if row is None or not (row.is_managed or row.is_deleted):
            if not await self._exists_elsewhere(name.stream):
                return None
            # A gateway writes the row before it creates the stream, so look again.
            await self.catch_up()
            listed = topic_of_stream(name.stream) or name
            row = self.row(name.stream) or TopicRow(namespace=listed.namespace)
        return _live(name, row)

    async def topics(self, namespace: str | None = None) -> dict[TopicName, TopicRow]:
        """Return the topics of one namespace or of all, sorted by name."""
        streams = await self._log.streams()
        await self.catch_up()
        rows, found = self.rows(), {}
        known = self._log.directory.known
        stored = (s for s, e in rows.items() if e.is_managed or (s in known and self._is_used(s)))
        for stream in {*streams, *stored}:
            row = rows.get(stream)
            name = topic_of_stream(stream) if row is None else topic_of_row(row, stream)
            if name and namespace in (None, name.namespace) and not (row and row.is_deleted):
                found[name] = row or TopicRow(namespace=name.namespace)
        return dict(sorted(found.items()))

    async def has_namespace(self, namespace: str) -> bool:
        """Return True if a namespace is the default one, has a row, or has a topic."""
        await self.catch_up()
        is_stored = namespace_key(namespace) in self._rows
        return namespace == DEFAULT_NAMESPACE or is_stored or bool(await self.topics(namespace))

    async def create(self, name: TopicName, partitions: int = 0) -> TopicRow:
        """Create a topic, without partitions if `partitions` is 0. Raises TopicExistsError."""
        counts = ((Offset(0), checked_partitions(partitions)),) if partitions else ()
        log, table, stream = self._log, self._table, name.stream
        # If the stream is missing after this, it has no record below the tail.
        tail, key = Offset(await log.tail()), topic_key(stream)

        async def write(tx: Transaction) -> TopicRow:
            old = _decode(TopicRow, await tx.get(table, key))
            deadline = log.internals.deadline(None)
            found = await self.registry.ownership(stream, deadline)
            is_free = found.is_free and (found.id is None or not self._is_used(stream))
            is_live = _live(name, old) is not None
            is_taken = not is_free and (is_live or old is None)
            if is_taken and (
                self._is_used(stream) or not await self.registry.is_deleted_topic(found, deadline)
            ):
                raise TopicExistsError(ServerError.NOT_ALLOWED_ERROR, f"{name.base} already exists")
            if is_live:
                # A gateway may still serve the topic of the stream that had this name.
                await increment_fence(tx, table, stream)
                tx.delete(table, state_key(stream))
            row = TopicRow(
                namespace=name.namespace,
                local=name.stored_local,
                start=tail if found.id is None else Offset(0) if old is None else old.start,
                partition_counts=counts,
                is_managed=found.is_owned_after_creation(Interface.PULSAR),
            )
            tx.put(table, key, encode(row))
            return row

        # The row comes first. Without it, the stream would appear as a non-partitioned topic.
        row = await log.transact(write)
        try:
            await self._create_stream(stream)
        except LimitError as error:
            undone = deleted_row(replace(row, is_managed=False), row.start)
            await self._change_topic(name, lambda _: undone)
            raise not_allowed(str(error)) from error
        return row

    async def set_deduplication(self, name: TopicName, is_enabled: bool | None) -> None:
        """Set or remove the policy of an existing topic."""
        if (found := await self.find(name)) is None:
            raise topic_not_found(name)
        await self._change_topic(name, lambda old: replace(old or found, deduplication=is_enabled))

    async def set_namespace(self, namespace: str, row: NamespaceRow | None) -> None:
        """Store a namespace's row, or delete it if `row` is None."""
        key = namespace_key(namespace)
        await (self._table.put(key, encode(row)) if row else self._table.delete(key))

    async def change_namespace(
        self, namespace: str, change: Callable[[NamespaceRow], NamespaceRow]
    ) -> None:
        """Change a namespace's row atomically, and create it if it is missing."""
        key = namespace_key(namespace)
        await self._change(key, NamespaceRow, lambda old: change(old or NamespaceRow()))

    async def set_tenant(self, tenant: str, *, exists: bool) -> None:
        """Store or delete a tenant's row."""
        key = tenant_key(tenant)
        await (self._table.put(key, "{}") if exists else self._table.delete(key))

    async def take_fence(self, name: TopicName, found: TopicRow) -> int:
        """Make all appends of a topic's earlier owners fail, and return the new fence's number.

        `found` is the result of `find`. It is stored if the topic has no row yet.
        """
        table, key = self._table, topic_key(name.stream)

        async def take(tx: Transaction) -> int:
            if (stored := await tx.get(table, key)) is None:
                tx.put(table, key, encode(found))
            elif _live(name, _decode(TopicRow, stored)) is None:
                raise topic_not_found(name)
            return await increment_fence(tx, table, name.stream)

        return await self._log.transact(take)

    async def change_fenced(
        self, stream: str, fence: int, change: Callable[[TopicRow], TopicRow]
    ) -> None:
        """Change a topic's row while `fence` is its latest. Deleting it also drops its state."""
        table, key = self._table, topic_key(stream)

        async def write(tx: Transaction) -> None:
            old = _decode(TopicRow, await tx.get(table, key))
            if old is None or int(await tx.get(table, fence_key(stream), b"0")) != fence:
                raise not_ready(f"another gateway has taken over the topic of stream {stream}")
            tx.put(table, key, encode(new := change(old)))
            if new.is_deleted:
                tx.delete(table, state_key(stream))

        await self._log.transact(write)

    async def open_stream(self, name: TopicName, row: TopicRow) -> NamedStream:
        """Return a topic's stream, and complete an interrupted `create`. Raises LimitError."""
        if (found := await self._find_stream(name.stream)) is not None:
            return found
        if not row.is_managed:
            raise topic_not_found(name)
        return await self._create_stream(name.stream)

    async def _create_stream(self, name: str) -> NamedStream:
        deadline = self._log.internals.deadline(None)
        return NamedStream(name, await self.registry.create_stream(name, StreamPolicy(), deadline))

    async def _exists_elsewhere(self, stream: str) -> bool:
        """Return True if another interface's stream is a topic. A deleted one is, while in use."""
        registry, deadline = self.registry, self._log.internals.deadline(None)
        if (found := await self._find_stream(stream)) is None:
            return False
        state = None if self._is_used(stream) else await registry.policy_state(found.id, deadline)
        is_hidden = state is not None and state.is_hidden
        return not (is_hidden and (await registry.ownership(stream, deadline)).is_free)

    def _is_used(self, stream: str) -> bool:
        """Return True if a topic has settings or state, and not just the row that a read stores."""
        row = self.row(stream)
        has_settings = row is not None and row != TopicRow(namespace=row.namespace)
        return has_settings or self.state_range(stream) is not None

    async def _read_rows(self, deadline: float) -> Rows:
        await self._log.internals.tables.catch_up((self.source,), deadline)
        return self._rows

    async def _find_stream(self, name: str) -> NamedStream | None:
        id_ = await self._log.directory.find_stream(name, self._log.internals.deadline(None))
        return None if id_ is None else NamedStream(name, id_)

    async def _change_topic(
        self, name: TopicName, change: Callable[[TopicRow | None], TopicRow]
    ) -> None:
        await self._change(topic_key(name.stream), TopicRow, change)

    async def _change(
        self, key: bytes, class_: type[_Row], change: Callable[[_Row | None], _Row]
    ) -> None:
        async def write(tx: Transaction) -> None:
            row = change(_decode(class_, await tx.get(self._table, key)))
            tx.put(self._table, key, encode(row))

        await self._log.transact(write)

    def _with_prefix(self, class_: type[_Row], prefix: bytes) -> dict[str, _Row]:
        return {
            key.removeprefix(prefix).decode(): row
            for key, data in self._rows.items()
            if key.startswith(prefix) and (row := _decode(class_, data)) is not None
        }


def deleted_row(row: TopicRow, end: Offset) -> TopicRow:
    """Return the row of a deleted topic whose records are below `end`."""
    return TopicRow(namespace=row.namespace, start=end, is_deleted=True, is_managed=row.is_managed)


def _live(name: TopicName, row: TopicRow | None) -> TopicRow | None:
    if row is None or row.is_deleted:
        return None
    if not row.is_managed:
        # No Pulsar client has chosen a name for this stream, so the first to use it must not.
        return row
    # A row has no `local` after an older gateway has rewritten it.
    if row.namespace != name.namespace or row.local not in (None, name.local):
        other = topic_of_row(row, name.stream)
        raise not_allowed(
            f"{name.base} would share the stream {name.stream} with {other}: use another name"
        )
    return row


def _decode(class_: type[_Row], data: bytes | None) -> _Row | None:
    try:
        return None if data is None else msgspec.json.decode(data, type=class_)
    except msgspec.DecodeError as error:
        raise PulsarError(
            ServerError.METADATA_ERROR,
            f"a row of the table {PULSAR_CATALOG} is unreadable ({error}): a newer version may "
            "have written it, so upgrade this gateway",
        ) from error

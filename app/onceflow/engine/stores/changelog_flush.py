"""Writes a transaction's table changes to the changelog topics, just before the commit.

The code calls this step *sealing*. It produces one changelog record per changed key. It
also collects the same changes, so that they can be applied to the local state stores after
the commit. Tables and columnar aggregates take part by implementing `EpochChangeSource`.

Each state store remembers the changelog offset up to which it is complete. The new offset
comes from the delivery report of the last record sent to the store's changelog partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from onceflow.errors import TransactionAborted, invariant
from onceflow.kafka.errors import ProducerFull
from onceflow.state.task_store import TableChanges

if TYPE_CHECKING:
    from onceflow.engine.execution.output_timestamp_policy import OutputTimestampPolicy
    from onceflow.kafka.client_protocols import TxnProducerProtocol


class PartitionRowChanges:
    """The changes that one transaction makes to a table partition, as parallel lists.

    Fields:
        store_keys, values: the encoded entries to write to the state store. A value of None deletes
            the key.
        deleted_ranges: the store key ranges ``[start, stop)`` to delete before the entries are
            written.
        changelog_keys: the keys of the changelog records.
        changelog_values: the values of the changelog records; None if they equal ``values``.
        ttl_index_keys: the entries to add to the table's TTL index; see `TableChanges`.
    """

    __slots__ = (
        "changelog_keys",
        "changelog_values",
        "deleted_ranges",
        "store_keys",
        "ttl_index_keys",
        "values",
    )

    def __init__(self) -> None:
        self.store_keys: list[bytes] = []
        self.changelog_keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.changelog_values: list[bytes | None] | None = None
        self.deleted_ranges: list[tuple[bytes, bytes]] = []
        self.ttl_index_keys: list[bytes] | None = None

    def __len__(self) -> int:
        return len(self.changelog_keys)

    def add(self, store_key: bytes, changelog_key: bytes, row: bytes) -> None:
        """Add an encoded value to be written to the state store and to the changelog."""
        if self.changelog_values is not None:
            self.changelog_values = [*self.changelog_values, row]
        self.store_keys = [*self.store_keys, store_key]
        self.changelog_keys = [*self.changelog_keys, changelog_key]
        self.values = [*self.values, row]

    def get_changelog_values(self) -> list[bytes | None]:
        """Return the values of the changelog records."""
        return self.values if self.changelog_values is None else self.changelog_values


class EpochChangeSource(Protocol):
    """A table or columnar aggregate whose changes are committed with each transaction."""

    @property
    def name(self) -> str:
        """The name of the table or aggregate."""
        ...

    @property
    def changelog_topic_name(self) -> str:
        """The name of the changelog topic of the table or aggregate."""
        ...

    def seal(self) -> dict[int, PartitionRowChanges]:
        """Return the entries that the current transaction changed, by partition number."""
        ...


class EpochStoreChanges:
    """The changes that one epoch (one Kafka transaction) makes to the state stores.

    Fields:
        changes: maps (table, partition number) to the changes to apply.
        appended: maps (table, partition number) to the number of changelog records, and the key
            and value of the last one.
        positions: maps (table, partition number) to the next changelog offset. Delivery reports
            fill this dict on the transaction thread, before the commit returns.
        is_committed: whether `attach_changelog_offsets` has been called. That method runs after
            Kafka has committed the transaction, and copies ``positions`` into ``changes``.
    """

    __slots__ = ("appended", "changes", "is_committed", "positions", "records")

    def __init__(self) -> None:
        self.changes: dict[tuple[str, int], TableChanges] = {}
        self.appended: dict[tuple[str, int], tuple[int, bytes, bytes | None]] = {}
        self.positions: dict[tuple[str, int], int] = {}
        self.records: dict[str, int] = {}
        self.is_committed = False

    def attach_changelog_offsets(self) -> None:
        """Add the committed changelog offsets to the changes. Call this after the commit."""
        unplaced = sorted(self.changes.keys() - self.positions.keys())
        invariant(
            not unplaced,
            "INV-STATE-1: an epoch may be applied only with the changelog offsets of its commit",
            unplaced=unplaced,
        )
        self.changes = {
            where: change._replace(position=self.positions[where])
            for where, change in self.changes.items()
        }
        self.is_committed = True


async def produce_epoch_changelogs(
    sources: Iterable[EpochChangeSource], transaction: TxnProducerProtocol
) -> EpochStoreChanges:
    """Produce the changelog records of all changed tables in the open transaction.

    Return the changes, which are applied to the state stores after the commit.

    Raises:
        TransactionAborted: the producer's queue did not drain. The transaction is aborted and its
            input is reprocessed.
        SerializationError: an entry is too large for Kafka. The transaction is aborted.
    """
    sealed = EpochStoreChanges()
    for source in sources:
        changed = source.seal()
        if not changed:
            continue
        topic = source.changelog_topic_name
        sealed.records[topic] = sealed.records.get(topic, 0) + sum(map(len, changed.values()))
        for number, rows in changed.items():
            where = (source.name, number)
            sealed.changes[where] = TableChanges(
                list(zip(rows.store_keys, rows.values, strict=True)),
                tuple(rows.deleted_ranges),
                ttl_index_keys=rows.ttl_index_keys,
            )
            await _produce_changelog(topic, where, rows, sealed, transaction)
    return sealed


async def _produce_changelog(
    topic: str,
    where: tuple[str, int],
    rows: PartitionRowChanges,
    sealed: EpochStoreChanges,
    transaction: TxnProducerProtocol,
) -> None:
    last = len(rows) - 1
    keys, values = rows.changelog_keys, rows.get_changelog_values()
    invariant(
        len(keys) == len(values) >= len(rows.store_keys),
        "INV-STATE-2: every change of a store has a changelog record",
        topic=topic,
    )
    sealed.appended[where] = last + 1, keys[last], values[last]
    if last:
        await produce_records_with_retry(transaction, topic, where[1], keys[:last], values[:last])

    def on_delivery(error: Any, message: Any) -> None:
        # A record without an offset may not have arrived, and the transaction will not commit.
        if error is None and message.offset() is not None:
            sealed.positions[where] = message.offset() + 1

    await produce_record_with_retry(
        transaction, topic, values[last], keys[last], partition=where[1], on_delivery=on_delivery
    )


async def produce_record_with_retry(
    transaction: TxnProducerProtocol,
    topic: str,
    value: bytes | None,
    key: bytes | None,
    **options: Any,
) -> None:
    """Produce a record, polling the producer while its queue is full.

    Raises:
        TransactionAborted: the queue did not drain in time, because the broker is unavailable.
    """
    for _ in range(_QUEUE_RETRIES):
        try:
            transaction.produce(topic, value, key, **options)
        except ProducerFull:
            transaction.poll()
            await asyncio.sleep(_QUEUE_RETRY_S)
        else:
            return
    raise _build_queue_full_error(1, topic)


async def produce_records_with_retry(
    transaction: TxnProducerProtocol,
    topic: str,
    number: int | None,
    keys: Sequence[bytes],
    values: Sequence[bytes | None],
    timestamps_ms: Sequence[int] | None = None,
) -> None:
    """Produce one record per key and value, waiting while the producer's queue is full.

    Raises:
        TransactionAborted: the queue did not drain in time, because the broker is unavailable.
    """
    done = retries = 0
    while retries < _QUEUE_RETRIES:
        times_ms = None if timestamps_ms is None else timestamps_ms[done:]
        added = transaction.produce_many(topic, number, keys[done:], values[done:], times_ms)
        done += added
        retries = 0 if added else retries + 1
        if done == len(keys):
            return
        transaction.poll()
        await asyncio.sleep(_QUEUE_RETRY_S)
    raise _build_queue_full_error(len(keys) - done, topic)


async def produce_timestamped_results(
    transaction: TxnProducerProtocol,
    rules: OutputTimestampPolicy,
    topic: str,
    number: int | None,
    keys: Sequence[bytes],
    values: Sequence[bytes | None],
    times_ms: Sequence[int] | None,
) -> None:
    """Produce result records with their event times, waiting while the queue is full.

    ``rules`` decide whether an event time goes into a header or into the Kafka timestamp.
    """
    extremes_ms = (min(times_ms), max(times_ms)) if times_ms else ()
    if times_ms is None or not any(rules.build_result_headers(topic, each) for each in extremes_ms):
        await produce_records_with_retry(transaction, topic, number, keys, values, times_ms)
        return
    for key, value, at_ms in zip(keys, values, times_ms, strict=True):
        headers = rules.build_result_headers(topic, at_ms)
        timed = {"headers": headers} if headers else {"timestamp_ms": at_ms}
        await produce_record_with_retry(transaction, topic, value, key, partition=number, **timed)


def _build_queue_full_error(records: int, topic: str) -> TransactionAborted:
    return TransactionAborted(
        f"{records} records for {topic} could not be added to the producer's queue within "
        f"{_QUEUE_RETRIES * _QUEUE_RETRY_S:.0f} s, because the brokers are not accepting records. "
        "The transaction is aborted and its input is reprocessed; no data is lost."
    )


_QUEUE_RETRIES = 1000
_QUEUE_RETRY_S = 0.01

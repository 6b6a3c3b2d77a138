"""Seals an epoch: produces its changelog records, and collects the rows for the stores.

Tables and columnar aggregates take part through `Sealable`. Each changed key gives one record. The
delivery report of the last record per changelog partition gives the store's next position.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from onceflow.errors import TransactionAborted, invariant
from onceflow.kafka.errors import ProducerFull
from onceflow.state.task_store import Changes

if TYPE_CHECKING:
    from onceflow.engine.execution.timestamp_propagation import TimestampRules
    from onceflow.kafka.producer import TransactionalProducer


class SealedRows:
    """What one table partition contributes to an epoch, as columns.

    Fields:
        store_keys, values: rows for the store, None for a deleted one.
        deleted_ranges: store keys ``[start, stop)`` to delete before the rows are written.
        changelog_keys: keys of the changelog records.
        changelog_values: values of the changelog records; None if they are ``values``.
    """

    __slots__ = ("changelog_keys", "changelog_values", "deleted_ranges", "store_keys", "values")

    def __init__(self) -> None:
        self.store_keys: list[bytes] = []
        self.changelog_keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.changelog_values: list[bytes | None] | None = None
        self.deleted_ranges: list[tuple[bytes, bytes]] = []

    def __len__(self) -> int:
        return len(self.changelog_keys)

    def add(self, store_key: bytes, changelog_key: bytes, row: bytes) -> None:
        """Add a row."""
        if self.changelog_values is not None:
            self.changelog_values = [*self.changelog_values, row]
        self.store_keys = [*self.store_keys, store_key]
        self.changelog_keys = [*self.changelog_keys, changelog_key]
        self.values = [*self.values, row]

    def produced_values(self) -> list[bytes | None]:
        """Return the values of the changelog records."""
        return self.values if self.changelog_values is None else self.changelog_values


class Sealable(Protocol):
    """State that is sealed with an epoch: `table.Table` and `aggregate.WindowedAggregate`."""

    @property
    def name(self) -> str:
        """The name of the table or aggregate."""
        ...

    @property
    def changelog_topic_name(self) -> str:
        """The name of its changelog topic."""
        ...

    def seal(self) -> dict[int, SealedRows]:
        """Return the changed rows per partition number."""
        ...


class Sealed:
    """What one epoch changes in the stores.

    Fields:
        changes: per (table, partition number) the rows to apply.
        positions: per (table, partition number) the changelog offset after the epoch; filled by
            delivery reports on the transaction thread before the commit returns.
        is_committed: whether Kafka committed the epoch and the changes have their positions.
    """

    __slots__ = ("changes", "is_committed", "positions", "records")

    def __init__(self) -> None:
        self.changes: dict[tuple[str, int], Changes] = {}
        self.positions: dict[tuple[str, int], int] = {}
        self.records: dict[str, int] = {}
        self.is_committed = False

    def placed(self) -> None:
        """Add the changelog positions to the changes, after the commit."""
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


async def seal(sources: Iterable[Sealable], transaction: TransactionalProducer) -> Sealed:
    """Produce the changelog records of all changes into the open transaction.

    Raises:
        TransactionAborted: the producer's queue did not drain; the epoch is aborted and replayed.
        SerializationError: a row is too large for Kafka; the epoch is aborted.
    """
    sealed = Sealed()
    for source in sources:
        for number, rows in source.seal().items():
            where = (source.name, number)
            sealed.changes[where] = Changes(
                list(zip(rows.store_keys, rows.values, strict=True)), tuple(rows.deleted_ranges)
            )
            sealed.records[source.changelog_topic_name] = sealed.records.get(
                source.changelog_topic_name, 0
            ) + len(rows)
            await _produce(source.changelog_topic_name, where, rows, sealed, transaction)
    return sealed


async def _produce(
    topic: str,
    where: tuple[str, int],
    rows: SealedRows,
    sealed: Sealed,
    transaction: TransactionalProducer,
) -> None:
    last = len(rows) - 1
    keys, values = rows.changelog_keys, rows.produced_values()
    await produce_all(transaction, topic, where[1], keys[:last], values[:last])

    def delivered(error: Any, message: Any) -> None:
        # Without an offset it may not have arrived, and the transaction will not commit.
        if error is None and message.offset() is not None:
            sealed.positions[where] = message.offset() + 1

    await produce_one(
        transaction, topic, values[last], keys[last], partition=where[1], on_delivery=delivered
    )


async def produce_one(
    transaction: TransactionalProducer,
    topic: str,
    value: bytes | None,
    key: bytes | None,
    **options: Any,
) -> None:
    """Produce a record, serving the producer's queue when it is full.

    Raises:
        TransactionAborted: the queue did not drain within the bound: the broker is away.
    """
    for _ in range(_ROUNDS):
        try:
            transaction.produce(topic, value, key, **options)
        except ProducerFull:
            transaction.poll()
            await asyncio.sleep(_ROUND_S)
        else:
            return
    raise _no_room(1, topic)


async def produce_all(
    transaction: TransactionalProducer,
    topic: str,
    number: int | None,
    keys: Sequence[bytes],
    values: Sequence[bytes | None],
    timestamps_ms: Sequence[int] | None = None,
) -> None:
    """Produce columns, serving the producer's queue when it is full.

    Raises:
        TransactionAborted: the queue did not drain within the bound: the broker is away.
    """
    done = 0
    for _ in range(_ROUNDS):
        times_ms = () if timestamps_ms is None else (timestamps_ms[done:],)
        done += transaction.produce_many(topic, number, keys[done:], values[done:], *times_ms)
        if done == len(keys):
            return
        transaction.poll()
        await asyncio.sleep(_ROUND_S)
    raise _no_room(len(keys) - done, topic)


async def produce_results(
    transaction: TransactionalProducer,
    rules: TimestampRules,
    topic: str,
    number: int | None,
    keys: Sequence[bytes],
    values: Sequence[bytes | None],
    times_ms: Sequence[int] | None,
) -> None:
    """As `produce_all`, with event times, which travel in a header where the rules say so."""
    extremes_ms = (min(times_ms), max(times_ms)) if times_ms else ()
    if times_ms is None or not any(rules.result_header(topic, each) for each in extremes_ms):
        await produce_all(transaction, topic, number, keys, values, times_ms)
        return
    for key, value, at_ms in zip(keys, values, times_ms, strict=True):
        headers = rules.result_header(topic, at_ms)
        timed = {"headers": headers} if headers else {"timestamp_ms": at_ms}
        await produce_one(transaction, topic, value, key, partition=number, **timed)


def _no_room(records: int, topic: str) -> TransactionAborted:
    return TransactionAborted(
        f"{records} records for {topic} could not be added to the producer's queue within "
        f"{_ROUNDS * _ROUND_S:.0f} s, because the brokers are not accepting records. The "
        "transaction is aborted and its input is reprocessed; no data is lost."
    )


_ROUNDS = 1000
_ROUND_S = 0.01

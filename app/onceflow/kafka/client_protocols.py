"""The parts of the transactional producer and of the poll thread that the engine uses.

The type checker compares the real clients, the in-memory clients and the fakes of the tests with
these protocols. Add a member here before the engine uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from confluent_kafka import TopicPartition

    from onceflow.errors import OnceflowError
    from onceflow.ids import Partition
    from onceflow.kafka.backpressure import BackpressureState, InFlightRecordTracker
    from onceflow.kafka.group_membership import PartitionAssignment
    from onceflow.kafka.poll_timing import Gathering
    from onceflow.kafka.producer import TxnEndResult
    from onceflow.kafka.records import Headers, RecordRun

type DeliveryCallback = Callable[[Any, Any], None]
"""Receives a ``KafkaError`` or None, and a message that has ``partition()`` and ``offset()``."""


class TxnProducerProtocol(Protocol):
    """A transactional producer. `producer.TransactionalProducer` documents the members."""

    @property
    def queued(self) -> int: ...

    def begin(self) -> None: ...

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        on_delivery: DeliveryCallback | None = None,
    ) -> None: ...

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
        headers: Sequence[Headers] | None = None,
    ) -> int: ...

    def create_rollback_point(self) -> Callable[[], bool]: ...

    def poll(self) -> int: ...

    def init(self, timeout_s: float) -> None: ...

    def flush(self, timeout_s: float) -> None: ...

    def send_offsets(
        self, offsets: Sequence[tuple[Partition, int, str]], group_metadata: object
    ) -> None: ...

    def commit_transaction(self, timeout_s: float) -> TxnEndResult: ...

    def abort_transaction(self, timeout_s: float) -> TxnEndResult: ...

    def diagnose_failure(self) -> OnceflowError: ...

    def destroy(self) -> None: ...


class PollThreadProtocol(Protocol):
    """A running consumer of the input topics. `poll_thread.PollThread` documents the members."""

    assignment: PartitionAssignment | None
    flight: InFlightRecordTracker
    held_back: frozenset[Partition]
    is_outdated: Callable[[frozenset[Partition]], bool] | None

    @property
    def flow(self) -> BackpressureState: ...

    @property
    def heartbeat_age_s(self) -> float: ...

    @property
    def started_partitions(self) -> AbstractSet[Partition]: ...

    async def subscribe(self, topics: Iterable[str]) -> None: ...

    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]: ...

    def pause(self, partitions: Iterable[Partition]) -> None: ...

    def is_current(self, run: RecordRun) -> bool: ...

    def mark_finished(self, partition: Partition, records: int, size_bytes: int) -> None: ...

    def request_room(self) -> None: ...

    def gather(self, gathering: Gathering) -> None: ...

    def watch_positions(
        self, topics: frozenset[str], report: Callable[[Partition, int], None]
    ) -> None: ...

    def post_after_records(self, call: Callable[..., object], argument: object) -> None: ...

    def commit_probe(self, probe: TopicPartition) -> None: ...

    def rejoin(self, why: str | None) -> None: ...

    async def leave_group(self) -> None: ...

    async def stop(self, timeout_s: float) -> None: ...

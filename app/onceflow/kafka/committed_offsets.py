"""Reads a consumer group's committed offsets, and commits offsets for a reset.

The metadata of each committed offset holds a *commit marker*, which identifies the
transaction that committed the offset. Offsets and markers can be read at three consistency
levels:

- A *latest* read returns the last committed value, even if an open transaction has a newer
  value.
- A *stable* read waits until no transaction is open.
- A *proven* read is stable, and also includes every commit that ended before the read began.

Recovery must first fence the old producer, and then make a stable read. Exactly-once depends
on this order, because an unfenced producer could still commit after the read.

A stable read alone can miss commits. During a network partition, a replaced group
coordinator may keep serving stale offsets. But that coordinator cannot accept commits,
because its replicas follow another broker. A proven read uses this fact to detect a stale
coordinator. It commits a test offset (a *probe*) for an unused partition; see
`CoordinatorProbePartition`. A response is trusted only if it contains that probe, or a later
probe of another reader.

Stored probes:

- A probe's metadata is a valid commit marker that refers to no transaction.
- The only offsets ever committed for the application's offset backup topic are probes. So
  reads report that this topic has no committed offset. They never parse its metadata, which
  version 0.1.3 filled with 16 hex digits instead of a marker.

Clients:

- Offsets are fetched by consumers that never subscribe, and so never join the group. An
  admin client would crash in librdkafka 2.16 when a broker responds that it is not the
  coordinator. ``rd_kafka_handle_OffsetFetch`` (rdkafka_request.c) then uses the client's
  consumer group, which is a null pointer in an admin client.
- Latest and stable reads use separate consumers, because the isolation level selects the
  kind of read.
- A consumer is closed by its last user, because closing it during a read would crash.
- librdkafka may miss a timeout, and closes a consumer without one. These calls therefore run on
  threads of their own, which are left behind if they take too long.

Broker behaviour:

- librdkafka silently retries a stable read while a transaction is open. This looks the same
  as an unreachable coordinator, and only a latest read can distinguish the two.
- A new coordinator may omit the very last commit until its followers have caught up. This
  does not affect a worker that takes over partitions. The worker reads after its assignment,
  and the assignment was logged after all commits of former owners. A proven read simply
  waits, because its probe is also missing.
- A reset commits offsets without a member id and generation. Kafka accepts such an
  ``OffsetCommit`` only while the group is empty, so a reset is safe even if a worker starts
  at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager
from enum import Enum
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    CommitMarker,
    PartitionReleaseState,
)
from onceflow.environment import env, token_hex
from onceflow.errors import DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import POSITIONS_SUFFIX, Incarnation, Partition
from onceflow.kafka.backlog import decode_offset, encode_offset
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.configuration import ClientConfig, ClientHooks, Isolation, build_offsets_config
from onceflow.kafka.errors import (
    ConnectionMonitor,
    classify_error,
    get_error_class,
    translate_kafka_errors,
    unwrap_kafka_error_from_system_error,
)
from onceflow.limits import ADMIN_RETRY_S, ADMIN_S_MAX
from onceflow.observe.logs import with_current_log_keys

OFFSETS_ATTEMPT_S = 0.2
"""Timeout of the first attempt to read committed offsets. It doubles with each retry.

A request can hang in librdkafka even after the group coordinator has been found (as in
librdkafka #5456). With a short timeout, such a request is soon retried.
"""

OVERDUE_S = 3.0
"""How long a read may exceed its timeout, or a consumer take to close, before nobody waits."""

OFFSETS_RETRY_S = 0.02
"""Delay between attempts to read committed offsets."""

READ_PROOF_POLL_S = 0.001
"""How often a reader of committed offsets checks whether its test commit has completed.

Before it trusts the offsets, the reader commits a test offset to prove that the broker is still the
group coordinator. That commit takes about a millisecond.
"""

READ_PROOF_RETRY_S = 0.5
"""How long a reader of committed offsets waits for its test commit before it retries.

The test commit proves that the broker is still the group coordinator. A retry uses a new client and
a new test commit.
"""

PENDING_DIAGNOSIS_S = 2.0
"""The time that is reserved for finding out why committed offsets cannot be read.

This time is taken out of the read's timeout. A read can be blocked by an open
transaction or by an unavailable group coordinator. The diagnosis uses a new client,
which needs a few tenths of a second to find the coordinator.
"""


class OffsetReadConsistency(Enum):
    """The consistency level of a read of committed offsets.

    The levels differ in how they treat open transactions and stale group coordinators.
    """

    LATEST = "latest"
    STABLE = "stable"
    """Wait until no open transaction can change the committed offsets.

    The result can be stale if the responding broker is no longer the group coordinator.
    """
    PROVEN = "proven"
    """Like STABLE, but guaranteed to include every commit that ended before the read began."""


_ISOLATION: dict[OffsetReadConsistency, Isolation] = {
    OffsetReadConsistency.LATEST: "read_uncommitted",
    OffsetReadConsistency.STABLE: "read_committed",
}


class CoordinatorProbePartition(NamedTuple):
    """The partition used to test that a broker is still the group coordinator.

    A test offset (the *probe*) is committed for this partition and then read back. A broker that
    has been replaced as coordinator cannot accept the commit.

    Attributes:
        partition: A partition whose committed offset has no other use.
        offset: The offset value to commit.
        commit_probe: A thread-safe function that starts the commit as a group member. If it is
            None, the probe is committed as a non-member, which Kafka allows only while the group is
            empty.
    """

    partition: Partition
    offset: int = 0
    commit_probe: Callable[[TopicPartition], None] | None = None


INTERNAL_WITNESS = CoordinatorProbePartition(Partition(CONSUMER_OFFSETS_TOPIC, 0))
"""The default partition for a *probe*: a test commit to detect a stale group coordinator.

It is partition 0 of ``__consumer_offsets``. That topic always exists, and is never an input topic.
"""


class OffsetAndMetadata(NamedTuple):
    """A partition's committed offset and the metadata string that was committed with it.

    ``offset`` is the next record to read, or None if nothing was committed.
    """

    offset: int | None
    metadata: str


class OffsetsPending(OnceflowError):  # noqa: N818 - named as the protocol names the state
    """Raised if an open transaction blocks a read of committed offsets.

    Fence the transaction's producer, or wait for the transaction to end.

    Attributes:
        partitions: All requested partitions. The broker does not say which partition is blocked.
    """

    def __init__(self, group: str, partitions: frozenset[Partition], waited_s: float) -> None:
        super().__init__(
            f"the offsets of group {group} are still pending after {waited_s:.1f} s: an open "
            "transaction includes them, and its outcome is not decided yet. Fence its producer, "
            f"or wait for the transaction timeout. Requested partitions: {sorted(partitions)}"
        )
        self.partitions = partitions


class CommittedOffsetReader:
    """A thread-safe reader of committed offsets. Close it, because it owns threads."""

    def __init__(self, config: ClientConfig) -> None:
        self.witness = INTERNAL_WITNESS
        self._config = config
        self._lock = env.lock()
        self._readers: dict[tuple[str, OffsetReadConsistency], _OffsetConsumer] = {}

    def connect(self, group: str) -> None:
        """Create the consumers that will read a group's offsets, ahead of the first read.

        They look up the group coordinator in the background.
        """
        for stability in _ISOLATION:
            with self._borrow_consumer((group, stability)):
                pass

    def close(self) -> None:
        """Close the reader's Kafka consumers. Calling this method again has no effect.

        A consumer that is in use is closed when its read finishes.
        """
        with self._lock:
            readers = list(self._readers.items())
        for key, reader in readers:
            self._retire_consumer(key, reader)

    async def fetch_committed(
        self,
        group: str,
        partitions: Iterable[Partition],
        stable: OffsetReadConsistency = OffsetReadConsistency.PROVEN,
        timeout_s: float = 5.0,
        silence_s: float = 0.0,
    ) -> dict[Partition, OffsetAndMetadata]:
        """Return the committed offset and metadata of each partition.

        Args:
            group: The consumer group.
            partitions: The partitions to look up.
            stable: The consistency level: whether to wait for open transactions, and whether to
                rule out a stale group coordinator.
            timeout_s: The timeout of the read.
            silence_s: How long to wait for a group coordinator that does not respond at all. A
                value below ``timeout_s`` has no effect.

        Raises:
            OffsetsPending: An open transaction blocked a STABLE or PROVEN read for ``timeout_s``.
        """
        loop = asyncio.get_running_loop()
        wanted = frozenset(partitions)
        return await loop.run_in_executor(
            None, self.read_blocking, group, wanted, stable, timeout_s, silence_s
        )

    def read_blocking(
        self,
        group: str,
        partitions: frozenset[Partition],
        stable: OffsetReadConsistency = OffsetReadConsistency.PROVEN,
        timeout_s: float = 5.0,
        silence_s: float = 0.0,
    ) -> dict[Partition, OffsetAndMetadata]:
        """The blocking version of `fetch_committed`."""
        requested = frozenset(p for p in partitions if p.topic != group + POSITIONS_SUFFIX)
        ignored = dict.fromkeys(partitions - requested, OffsetAndMetadata(None, ""))
        if not requested:
            return ignored
        if stable is OffsetReadConsistency.PROVEN:
            return ignored | self._read_with_coordinator_probe(
                group, requested, timeout_s, silence_s
            )
        return ignored | self._fetch(group, requested, stable, timeout_s, silence_s)

    def _fetch(
        self,
        group: str,
        partitions: frozenset[Partition],
        stable: OffsetReadConsistency,
        timeout_s: float,
        silence_s: float = 0.0,
    ) -> dict[Partition, OffsetAndMetadata]:
        """Read the committed offsets of exactly these partitions.

        ``stable`` is the consistency level; only LATEST and STABLE are supported. See
        `fetch_committed` for the timeouts.

        Unlike `fetch_committed`, this method can return a *probe*: a test offset that is
        committed to detect a stale group coordinator.
        """
        request = _OffsetRequest(group, partitions, env.monotonic())
        end_s = request.started_s + timeout_s
        silence_end_s = request.started_s + max(timeout_s, silence_s)
        if stable is OffsetReadConsistency.LATEST:
            return self._fetch_with_retry(request, stable, silence_end_s)
        diagnosis_s = min(PENDING_DIAGNOSIS_S, timeout_s / 2)
        try:
            return self._fetch_with_retry(request, stable, end_s - diagnosis_s)
        except Unreachable:
            self._fetch_with_retry(
                request, OffsetReadConsistency.LATEST, silence_end_s - diagnosis_s / 2
            )
        # The coordinator answers. If it came back only just now, it answers a fresh stable read.
        try:
            return self._fetch_with_retry(
                request, stable, max(end_s, env.monotonic() + diagnosis_s / 2)
            )
        except Unreachable as silent:
            raise OffsetsPending(group, partitions, timeout_s) from silent

    def _read_with_coordinator_probe(
        self, group: str, partitions: frozenset[Partition], timeout_s: float, silence_s: float
    ) -> dict[Partition, OffsetAndMetadata]:
        """Read committed offsets, and prove that the response is not stale.

        During a network partition, a replaced group coordinator may keep serving old offsets,
        but it cannot accept commits. So this method commits a test offset (a *probe*). It then
        repeats the read until the response contains a probe that was committed after this call
        began.
        """
        key, begun_s = (group, OffsetReadConsistency.STABLE), env.monotonic()
        end_s, proof = begun_s + max(timeout_s, silence_s), _GroupCoordinatorProbe(self.witness)
        while True:
            with self._borrow_consumer(key) as reader:
                if proof.is_new_probe_due():
                    if proof.probe:
                        self._retire_consumer(
                            key, reader
                        )  # It may be talking to a deposed coordinator.
                    (proof.witness.commit_probe or reader.commit_probe)(proof.create_probe())
                try:
                    requested = partitions | {proof.witness.partition}
                    found = self._fetch(
                        group, requested, OffsetReadConsistency.STABLE, timeout_s, silence_s
                    )
                except OffsetsPending as pending:
                    raise OffsetsPending(group, partitions, timeout_s) from pending
                probe = found.pop(proof.witness.partition).metadata
                if proof.is_confirmed_by_response(probe, reader):
                    return found
            if env.monotonic() >= end_s:
                raise Unreachable(
                    f"committed offsets of {group}: the broker that responded does not accept "
                    f"commits (tried for {env.monotonic() - begun_s:.1f} s), so it may no longer "
                    "be the group coordinator. Its response may be stale and was not used; no "
                    "data is lost. Check that the brokers can reach each other"
                )
            env.sleep(READ_PROOF_POLL_S)

    def _fetch_with_retry(
        self, request: _OffsetRequest, stable: OffsetReadConsistency, end_s: float
    ) -> dict[Partition, OffsetAndMetadata]:
        """Fetch committed offsets, retrying until the monotonic time ``end_s``.

        Retries are needed because a single request may be lost.
        """
        key = (request.group, stable)
        attempt_s = OFFSETS_ATTEMPT_S
        with self._borrow_consumer(key) as reader:
            while (left_s := end_s - env.monotonic()) > 0:
                try:
                    return reader.fetch_once(request.partitions, min(attempt_s, left_s))
                except KafkaException as error:
                    raised: KafkaError = error.args[0]
                    if get_error_class(raised) is not Unreachable:
                        operation = f"committed offsets of {request.group}"
                        raise classify_error(raised, operation) from error
                # Each attempt at a pending offset continues inside librdkafka until it is closed.
                attempt_s *= 2
                env.sleep(OFFSETS_RETRY_S)
            # This reader may wait for a former coordinator; the next caller gets a new reader.
            self._retire_consumer(key, reader)
            waited_s = round(env.monotonic() - request.started_s, 1)
            raise reader.connection.build_timeout_error(
                f"committed offsets of {request.group}", waited_s
            )

    @contextmanager
    def _borrow_consumer(
        self, key: tuple[str, OffsetReadConsistency]
    ) -> Generator[_OffsetConsumer]:
        with self._lock:
            reader = self._readers.get(key)
            if reader is None:
                reader = self._readers[key] = _OffsetConsumer(self._config, *key)
            reader.users += 1
        try:
            yield reader
        finally:
            with self._lock:
                reader.users -= 1
                is_over = reader.is_retired and not reader.users
            if is_over:
                reader.close()

    def _retire_consumer(
        self, key: tuple[str, OffsetReadConsistency], reader: _OffsetConsumer
    ) -> None:
        """Stop lending out a consumer, and close it once its last user has finished."""
        with self._lock:
            if reader.is_retired:
                return
            reader.is_retired = True
            del self._readers[key]
            is_over = not reader.users
        if is_over:
            reader.close()


class _OffsetRequest(NamedTuple):
    """A request for a group's committed offsets, with its start time on the monotonic clock."""

    group: str
    partitions: frozenset[Partition]
    started_s: float


class _GroupCoordinatorProbe:
    """Checks that committed offsets were read from the current group coordinator.

    A broker that was replaced as coordinator may still serve stale offsets, but it cannot
    accept commits. So this class creates a test offset (a *probe*) for the caller to commit.
    A response that contains the probe must come from the current coordinator.
    """

    def __init__(self, witness: CoordinatorProbePartition) -> None:
        self.witness = witness
        self.probe = ""
        self._again_s = float("-inf")
        self._first: tuple[str, _OffsetConsumer, int] | None = None

    def is_new_probe_due(self) -> bool:
        """Return whether the caller should create and commit a new test offset (a probe).

        The first probe is due immediately. The caller commits the probe, and then tries to read
        it back. The first response that lacks the probe starts a timer of
        ``READ_PROOF_RETRY_S``. When the timer expires, a new probe is due.
        """
        return env.monotonic() >= self._again_s

    def create_probe(self) -> TopicPartition:
        """Create a new test offset (a *probe*) to commit and read back."""
        self._again_s = float("inf")
        # Released and without an epoch: a reader fences nobody and commits no sink for it.
        marker = CommitMarker(
            Incarnation(token_hex(8)), NO_COMMIT_EPOCH, released=PartitionReleaseState.RELEASED
        )
        self._first, self.probe = None, marker.encode()
        return TopicPartition(*self.witness.partition, self.witness.offset, self.probe)

    def is_confirmed_by_response(self, metadata: str, reader: _OffsetConsumer) -> bool:
        """Return whether an offset response provably came from the current group coordinator.

        Only the current coordinator accepts commits. So a response is proof if it shows a test
        offset (a *probe*) that was committed after this object was created. The probe may come
        from this process or from another process.

        ``metadata`` is the metadata of the fetched offset, and ``reader`` is the client that
        fetched the offset.
        """
        if metadata == self.probe:
            return True
        errors = reader.connection.count
        if self._first is None:
            # Start the retry timer only now: on a busy machine the first response may be slow.
            self._again_s = env.monotonic() + READ_PROOF_RETRY_S
            self._first = metadata, reader, errors
        before, *source = self._first
        # Changed metadata means that another process has committed a test offset. That counts only
        # for the same client without errors, because a client may switch brokers after an error.
        return metadata != before and source == [reader, errors] and not reader.is_retired


class _OffsetConsumer:
    """A Kafka consumer that accesses a group's committed offsets without joining the group."""

    def __init__(self, config: ClientConfig, group: str, stable: OffsetReadConsistency) -> None:
        self.connection = ConnectionMonitor()
        self.users = 0
        self.is_retired = False
        self._overdue: list[Future[list[TopicPartition]]] = []
        hooks = ClientHooks(on_error=self.connection)
        with translate_kafka_errors(f"committed offsets of {group}"):
            settings = build_offsets_config(
                config, group, _ISOLATION[stable], hooks=hooks, stays_connected=True
            )
            self._consumer = env.kafka_client(Consumer, settings)

    def fetch_once(
        self, partitions: frozenset[Partition], timeout_s: float
    ) -> dict[Partition, OffsetAndMetadata]:
        """Fetch the committed offsets of these partitions in one request, without retries.

        An error for any partition raises a KafkaException.
        """
        rows = [TopicPartition(p.topic, p.number) for p in sorted(partitions)]

        def fetch() -> list[TopicPartition]:
            try:
                return self._consumer.committed(rows, timeout=timeout_s)
            finally:
                # Serves the callbacks: log lines, and errors of connections.
                with unwrap_kafka_error_from_system_error():
                    self._consumer.poll(0)

        response = _call_on_thread(fetch, timeout_s + OVERDUE_S)
        if not response.done():
            self._overdue.append(response)
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        found: dict[Partition, OffsetAndMetadata] = {}
        for row in response.result():
            if row.error is not None:
                raise KafkaException(row.error)
            found[Partition(row.topic, row.partition)] = OffsetAndMetadata(
                *decode_offset(row.offset, _decode_metadata(row))
            )
        return found

    def commit_probe(self, probe: TopicPartition) -> None:
        """Start committing ``probe``, a test offset, without waiting for the result.

        A broker that has been replaced as group coordinator cannot accept the commit. So reading
        the probe back proves that the responding broker is not a stale coordinator.
        """
        self._consumer.commit(offsets=[probe], asynchronous=True)

    def close(self) -> None:
        def close_after_reads() -> None:
            for read in self._overdue:
                while not read.done():
                    env.wait_for_any([read], ADMIN_S_MAX)
            self._consumer.close()

        if (closed := _call_on_thread(close_after_reads, OVERDUE_S)).done():
            closed.result()


def _call_on_thread[T](call: Callable[[], T], wait_s: float) -> Future[T]:
    """Start a call on a new daemon thread, and wait at most ``wait_s`` for its outcome."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 - handed over to the waiter
            outcome.set_exception(error)

    env.start_thread(with_current_log_keys(run), "onceflow-offset-reader")
    env.wait_for_any([outcome], wait_s)
    return outcome


def _decode_metadata(row: TopicPartition) -> str:
    try:
        return row.metadata or ""
    except UnicodeDecodeError as error:
        raise DataAtRisk(
            f"the committed offset of {row.topic}[{row.partition}] has metadata that is not valid "
            "UTF-8, so another program commits offsets for this consumer group. Resuming could "
            "lose or duplicate records. Stop that program, then reset the group's offsets to a "
            "position that you have verified. See 'onceflow docs troubleshooting'."
        ) from error


_GROUP_NOT_EMPTY_CODES = frozenset(
    {
        KafkaError.UNKNOWN_MEMBER_ID,
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.NON_EMPTY_GROUP,
    }
)
"""The error codes with which Kafka rejects an offset commit if the group has members.

Kafka accepts a commit from outside the group only while the group is empty.
"""


def commit_as_non_member(
    config: ClientConfig, group: str, offsets: Mapping[Partition, tuple[int, str]]
) -> None:
    """Commit offsets for a consumer group without joining it, in one request.

    Kafka accepts such a commit only while the group has no members. ``offsets`` maps each
    partition to ``(offset, metadata)``.
    """
    if not offsets:
        return
    rows = [
        TopicPartition(*p, *encode_offset(offset, metadata))
        for p, (offset, metadata) in sorted(offsets.items())
    ]
    connection = ConnectionMonitor()
    operation = f"commit offsets of {group}"
    deadline_s = env.monotonic() + ADMIN_S_MAX
    with translate_kafka_errors(operation):
        hooks = ClientHooks(on_error=connection)
        consumer = env.kafka_client(
            Consumer, build_offsets_config(config, group, "read_committed", hooks=hooks)
        )
    with closing(consumer):
        while not _try_commit(consumer, rows, operation):
            if env.monotonic() >= deadline_s:
                raise connection.build_timeout_error(operation, ADMIN_S_MAX)
            env.sleep(ADMIN_RETRY_S)


def get_non_member_metadata(config: ClientConfig, group: str) -> object:
    """Return group metadata that lets a transaction commit offsets without group membership.

    Kafka accepts these offsets even if the group has members. The caller must therefore check for
    members before it commits the transaction.
    """
    with closing(
        env.kafka_client(Consumer, build_offsets_config(config, group, "read_committed"))
    ) as consumer:
        return consumer.consumer_group_metadata()


def _try_commit(consumer: Consumer, rows: list[TopicPartition], operation: str) -> bool:
    """Commit offsets; return False if no coordinator responded and a retry is needed."""
    try:
        response = consumer.commit(offsets=rows, asynchronous=False)
        errors = [row.error for row in response or () if row.error is not None]
    except KafkaException as raised:
        errors = [raised.args[0]]
    if not errors:
        return True
    error: KafkaError = errors[0]
    if error.code() in _GROUP_NOT_EMPTY_CODES:
        raise DataAtRisk(
            f"{operation}: Kafka rejected the commit ({error.name()}), because the consumer group "
            "has active members. No offsets were committed. Stop all workers of the application, "
            "wait until their sessions have timed out (10 s by default), then run the command "
            "again."
        )
    if get_error_class(error) is not Unreachable:
        raise classify_error(error, operation)
    return False

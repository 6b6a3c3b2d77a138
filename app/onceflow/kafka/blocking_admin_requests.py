"""Blocking Kafka admin requests with timeouts, and the clients that send them.

During a leader election, a request is retried until it times out. It is not retried if the topic
does not exist. The request functions raise librdkafka's exceptions, and
`SharedAdminClient.run_request` converts these to onceflow errors.

Always close a client explicitly. Otherwise the garbage collector destroys it later, and librdkafka
crashes the process if that happens on the client's own thread. Also, the pending requests of an
unreferenced client may never complete.
"""

from __future__ import annotations

import concurrent.futures
from collections import Counter
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Self, cast

from confluent_kafka import (
    OFFSET_INVALID,
    IsolationLevel,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    OffsetSpec,  # pyright: ignore[reportPrivateImportUsage] - documented, but not listed
)

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig, ClientHooks, build_admin_config
from onceflow.kafka.errors import (
    ConnectionMonitor,
    classify_error,
    get_error_class,
    translate_kafka_errors,
)

ADMIN_LATE_S = 1.0
"""Extra time to wait for an admin request after the request's timeout has passed.

If a request does not end in time, the admin client is replaced. The extra time lets
librdkafka end the request first, so that the client is not replaced in mid-request.
"""


_FIRST_STEP_S = 0.5
"""The timeout of the first attempt of a metadata request. It doubles with each retry.

Between attempts, the request checks whether the client was closed.
"""


class InterruptibleAdminClient:
    """Wraps an `AdminClient` so that another thread can interrupt waits for responses.

    The wrapper forwards all methods of `AdminClient`, without type annotations. Leaving a ``with``
    block destroys the client. No other thread may be using the client at that point.

    Attributes:
        leaders: Maps each topic name to the topic's id and the broker ids of its partition leaders.
            `describe_topics` updates it.
    """

    def __init__(self, config: dict[str, Any], on_response: Callable[[], object]) -> None:
        self._on_response = on_response
        self.leaders: dict[str, tuple[str, list[int]]] = {}
        self._client: Any = env.kafka_client(AdminClient, config)
        self._abandoned: concurrent.futures.Future[None] = concurrent.futures.Future()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def __enter__(self) -> Self:
        self._client.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._client.__exit__(*error)

    def abandon(self) -> None:
        """Wake all threads that wait for a response; their requests fail."""
        self._abandoned.set_result(None)

    def await_result(self, future: Any, timeout_s: float) -> Any:
        """Wait for a request's future and return its result; raise on timeout or error."""
        if not future.done():  # One response completes the futures of all its partitions.
            env.wait_for_any([future, self._abandoned], timeout_s + ADMIN_LATE_S)
            if not future.done():
                raise concurrent.futures.TimeoutError
        result = future.result()
        self._on_response()
        return result

    def metadata(self, topic: str | None, timeout_s: float) -> Any:
        """Fetch the metadata of the cluster and of ``topic`` (None: all topics). This blocks.

        Use this method instead of ``describe_cluster()``, which can crash librdkafka 2.16.
        """
        deadline, step_s = env.monotonic() + timeout_s, _FIRST_STEP_S
        topic_filter = {} if topic is None else {"topic": topic}
        while True:
            left_s = max(0.1, deadline - env.monotonic())
            try:
                # `describe_cluster()` requests no topics, and crashes on a response without live
                # brokers. A single broker responds that way when it is fenced after a pause.
                found = self.list_topics(**topic_filter, timeout=min(step_s, left_s))
            except KafkaException as error:
                is_over = self._abandoned.done() or left_s <= step_s
                if is_over or get_error_class(error.args[0]) is not Unreachable:
                    raise
            else:
                self._on_response()
                return found
            step_s *= 2


def create_admin_client(
    config: ClientConfig, connection: ConnectionMonitor
) -> InterruptibleAdminClient:
    """Create an admin client that reports its errors to ``connection``."""
    with translate_kafka_errors("administration"):
        settings = build_admin_config(config, hooks=ClientHooks(on_error=connection))
        return InterruptibleAdminClient(settings, config.authentication.record_success)


class SharedAdminClient:
    """An admin client shared by several threads, which is replaced when it stops responding."""

    def __init__(self, config: ClientConfig, connection: ConnectionMonitor) -> None:
        self._config = config
        self._connection = connection
        self._lock = env.lock()
        self._users: Counter[InterruptibleAdminClient] = Counter()
        self._current: InterruptibleAdminClient | None = create_admin_client(config, connection)

    @property
    def is_closed(self) -> bool:
        return self._current is None

    def run_request[T](
        self, operation: str, request: Callable[[Any, float], T], timeout_s: float
    ) -> T:
        """Call ``request(client, timeout)``, and retry transient errors for ``timeout_s``.

        ``operation`` describes the request in error messages.
        """
        deadline = env.monotonic() + timeout_s
        with self.borrow_client() as client:
            client.poll(0)
            # An earlier rejected login must not be blamed for a new failure. The old client could
            # also hide a new rejection, because librdkafka does not always repeat an error.
            if self._connection.clear_auth_error():
                self.replace_client(client)
        while True:
            left_s = max(0.1, deadline - env.monotonic())
            with self.borrow_client() as client:
                try:
                    result = request(client, min(left_s, limits.ADMIN_ATTEMPT_S))
                except KafkaException as error:
                    raised: KafkaError = error.args[0]
                    if get_error_class(raised) is not Unreachable and not self.is_closed:
                        raise classify_error(raised, operation) from error
                    failure: Exception = error
                    if raised.code() >= KafkaError.UNKNOWN:  # Local errors have lower codes.
                        failure = classify_error(raised, operation)
                        env.sleep(limits.ADMIN_RETRY_S)
                except (Unreachable, concurrent.futures.TimeoutError) as error:
                    failure = error
                else:
                    self._connection.clear_auth_error()
                    return result
                # Each retry uses a new client, because the old client may hang.
                self._raise_if_permanent(client, operation, failure)
                self.replace_client(client)
                if env.monotonic() >= deadline:
                    if isinstance(failure, Unreachable):
                        raise failure
                    raise self._connection.build_timeout_error(operation, timeout_s) from failure

    def _raise_if_permanent(self, client: Any, operation: str, failure: Exception) -> None:
        """Raise if a retry cannot succeed: the client is closed, or its login was rejected."""
        if self.is_closed:
            raise concurrent.futures.CancelledError from failure
        # Nobody else serves the client's callbacks, one of which reports refused credentials.
        client.poll(0)
        auth_error = self._connection.get_auth_error(operation)
        if auth_error is not None:
            raise auth_error from failure

    @contextmanager
    def borrow_client(self) -> Generator[InterruptibleAdminClient]:
        """Provide the current admin client for the duration of a ``with`` block.

        If the client is replaced in the meantime, it is destroyed when its last borrower has
        finished.

        Raises:
            concurrent.futures.CancelledError: This `SharedAdminClient` is closed.
        """
        with self._lock:
            client = self._current
            if client is None:
                raise concurrent.futures.CancelledError
            self._users[client] += 1
        try:
            yield client
        finally:
            with self._lock:
                self._users[client] -= 1
                is_unused = not self._users[client]
                if is_unused:
                    del self._users[client]
                is_left = is_unused and client is not self._current
            if is_left:
                with client:
                    pass

    def replace_client(self, client: InterruptibleAdminClient) -> None:
        """Create a new shared client in place of ``client``, which may hang or hide errors.

        Do nothing if another thread has already replaced ``client``.
        """
        with self._lock:
            if client is self._current:
                self._current = create_admin_client(self._config, self._connection)

    def close(self) -> None:
        """Close the client, and wake all threads that wait for a response."""
        with self.borrow_client():
            with self._lock:
                self._current = None
                waited_for = list(self._users)
            for client in waited_for:
                client.abandon()


EARLIEST = cast("OffsetSpec", OffsetSpec.earliest())
LATEST = cast("OffsetSpec", OffsetSpec.latest())

CONSUMER_OFFSETS_TOPIC = "__consumer_offsets"
"""Kafka's own topic of committed offsets."""

_RETRY_S = 0.05
"""The delay before a failed ListOffsets request is retried.

It is short, because a leader election normally takes tens of milliseconds.
"""


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """The brokers' description of a Kafka topic.

    Attributes:
        topic_id: The topic's id. It changes when the topic is deleted and recreated under the same
            name.
        replication_factor: The number of replicas of partition 0.
        leaderless: The numbers of the partitions that currently have no leader.
        is_writable: Whether the ACLs allow writing to the topic. It is True if the brokers do not
            report ACLs.
        is_readable: Whether the brokers confirm the Read ACL, which is also needed to commit
            offsets for the topic.
        is_read_denied: Whether the brokers report ACLs, and the Read ACL is not among them.
    """

    name: str
    topic_id: str
    partition_count: int
    replication_factor: int
    leaderless: tuple[int, ...] = ()
    is_writable: bool = True
    is_readable: bool = False
    is_read_denied: bool = False


class LogStartAndEndOffsets(NamedTuple):
    """A partition's log start offset (``low``) and high watermark (``high``)."""

    low: int
    high: int


def is_topic_auto_created(client: Any, name: str, timeout_s: float) -> bool:
    """Try to auto-create a missing topic, and return whether that worked.

    The function requests the topic's metadata, as a producer does. The brokers then create the
    topic if automatic topic creation is enabled.
    """
    found = client.metadata(name, timeout_s).topics[name]
    return found.error is None or found.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART


def describe_topics(client: Any, names: list[str], timeout_s: float) -> dict[str, TopicDescription]:
    """Describe topics; those that do not exist are left out.

    DescribeTopics never creates a topic, unlike a metadata request to brokers with automatic
    creation.
    """
    if not names:
        return {}
    futures = client.describe_topics(
        TopicCollection(names), include_authorized_operations=True, request_timeout=timeout_s
    )
    found: dict[str, TopicDescription] = {}
    for name, future in futures.items():
        try:
            topic = client.await_result(future, timeout_s)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
            client.leaders.pop(name, None)
            continue
        partitions = topic.partitions
        leaders = [-1 if p.leader is None else p.leader.id for p in partitions]
        client.leaders[name] = str(topic.topic_id), leaders
        operations = parse_acl_operations(topic.authorized_operations)
        found[name] = TopicDescription(
            name=name,
            topic_id=str(topic.topic_id),
            partition_count=len(partitions),
            replication_factor=len(partitions[0].replicas) if partitions else 0,
            leaderless=tuple(p.id for p in partitions if p.leader is None or p.leader.id < 0),
            is_writable=not operations or "WRITE" in operations,
            is_readable=operations is not None and "READ" in operations,
            is_read_denied=bool(operations) and "READ" not in operations,
        )
    return found


def list_offsets(
    client: Any,
    specs: Mapping[Partition, OffsetSpec],
    timeout_s: float,
    isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
) -> dict[Partition, int]:
    """Look up one offset per partition, such as the latest, with a ListOffsets request.

    By default, the latest offset is the high watermark, which includes open transactions. With
    read_committed isolation, it is the last stable offset.
    """
    [found] = _list_offsets_with_retry(client, [specs], timeout_s, isolation)
    return found


def list_last_stable_offsets(
    client: Any, partitions: Collection[Partition], timeout_s: float
) -> dict[Partition, int]:
    """Return where each partition's oldest open transaction begins, or else its end."""
    specs = dict.fromkeys(partitions, LATEST)
    return list_offsets(client, specs, timeout_s, IsolationLevel.READ_COMMITTED)


def list_watermarks(
    client: Any, partitions: Collection[Partition], timeout_s: float
) -> dict[Partition, LogStartAndEndOffsets]:
    """Return the log start offsets and high watermarks of partitions, in one round trip."""
    requests = [dict.fromkeys(partitions, EARLIEST), dict.fromkeys(partitions, LATEST)]
    low, high = _list_offsets_with_retry(
        client, requests, timeout_s, IsolationLevel.READ_UNCOMMITTED
    )
    # The two answers are from slightly different moments.
    return {p: LogStartAndEndOffsets(min(low[p], high[p]), high[p]) for p in partitions}


def _list_offsets_with_retry(
    client: Any,
    requests: Sequence[Mapping[Partition, OffsetSpec]],
    timeout_s: float,
    isolation: IsolationLevel,
) -> list[dict[Partition, int]]:
    """Send several ListOffsets requests for the same partitions; retry transient errors."""
    if not requests[0]:
        return [{} for _ in requests]
    deadline = env.monotonic() + timeout_s
    while True:
        left_s = max(0.1, deadline - env.monotonic())
        try:
            sent = _send_list_offsets_to_leaders(client, requests, left_s, isolation)
            return [_collect_list_offsets_results(client, futures, left_s) for futures in sent]
        except KafkaException as error:
            is_over = env.monotonic() + _RETRY_S > deadline
            if is_over and error.args[0].code() == KafkaError._NOENT:
                raise Unreachable(
                    "No leader is known for a partition whose offsets are needed. No data is "
                    "lost. Check the brokers, and that the topic exists."
                ) from error
            if is_over or not _is_retriable(client, error.args[0], requests[0], left_s):
                raise
        except Unreachable:
            if env.monotonic() + _RETRY_S > deadline:
                raise
        env.sleep(_RETRY_S)


def _send_list_offsets_to_leaders(
    client: Any,
    requests: Sequence[Mapping[Partition, OffsetSpec]],
    timeout_s: float,
    isolation: IsolationLevel,
) -> list[Any]:
    """Send ListOffsets requests to the current leaders, and return each request's futures."""

    def send() -> list[Any]:
        return [
            client.list_offsets(
                {TopicPartition(p.topic, p.number): spec for p, spec in specs.items()},
                isolation_level=isolation,
                request_timeout=timeout_s,
            )
            for specs in requests
        ]

    names = sorted({p.topic for p in requests[0]})
    known = [client.leaders.get(name) for name in names]
    sent = send() if all(known) else None
    # Refresh librdkafka's metadata cache, which supplies the leaders however old it is. With an
    # empty cache and no connection, librdkafka may do nothing for three seconds.
    describe_topics(client, names, timeout_s)
    is_unchanged = known == [client.leaders.get(name) for name in names]
    # Send again if the leaders have changed: a former leader may respond with outdated offsets.
    return sent if sent is not None and is_unchanged else send()


def _collect_list_offsets_results(
    client: Any, futures: Any, timeout_s: float
) -> dict[Partition, int]:
    found = {
        Partition(row.topic, row.partition): client.await_result(future, timeout_s).offset
        for row, future in futures.items()
    }
    unanswered = sorted(p for p, offset in found.items() if offset == OFFSET_INVALID)
    if unanswered:
        # librdkafka returns OFFSET_INVALID, without an error, if a partition's broker failed during
        # the request. Treated as an offset, it would look like a truncated log.
        names = ", ".join(f"{p.topic}[{p.number}]" for p in unanswered)
        raise Unreachable(
            f"Kafka returned no offsets for {names}: the broker became unavailable during the "
            "request. No action was taken on the incomplete response. Check the brokers, then "
            "start again."
        )
    return found


def _is_retriable(
    client: Any, error: KafkaError, specs: Mapping[Partition, OffsetSpec], timeout_s: float
) -> bool:
    """Return whether a ListOffsets request that failed with ``error`` is worth retrying.

    Raise a KafkaException if a requested topic or partition does not exist.
    """
    if error.code() not in _NO_LEADER:
        return get_error_class(error) is Unreachable
    names = sorted({p.topic for p in specs})
    found = describe_topics(client, names, timeout_s)
    for name in names:
        counted = found.get(name)
        numbers = [p.number for p in specs if p.topic == name]
        if counted is None or max(numbers) >= counted.partition_count:
            raise KafkaException(
                KafkaError(
                    KafkaError.UNKNOWN_TOPIC_OR_PART,
                    f"{name} does not exist, or has no partition {max(numbers)}",
                )
            )
    return True


_NO_LEADER = frozenset({KafkaError._NOENT, KafkaError.UNKNOWN_TOPIC_OR_PART})
"""The error codes for a topic that is missing or whose leaders are being elected."""


def parse_acl_operations(operations: list[Any] | None) -> frozenset[str] | None:
    """Return the names of the allowed operations, such as READ; None if not reported."""
    return None if operations is None else frozenset(str(each.name) for each in operations)
